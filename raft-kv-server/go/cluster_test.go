package raftkv_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"raft-kv.example/raftkv"
)

// limit is the time limit of every wait. It is generous: no test measures anything.
const limit = time.Minute

// cluster is a cluster of real members, from the program in RAFT_KV_BIN.
type cluster struct {
	t       *testing.T
	dir     string
	members []*member
}

type member struct {
	name, dir, peerAddr, clientAddr string
	process                         *exec.Cmd
}

func startCluster(t *testing.T, size int) *cluster {
	if os.Getenv("RAFT_KV_BIN") == "" {
		t.Fatal("set RAFT_KV_BIN to the path of the program raft-kv")
	}
	c := &cluster{t: t, dir: t.TempDir()}
	var peers []string
	for number := range size {
		name := fmt.Sprint("m", number)
		c.members = append(c.members, &member{
			name: name, dir: filepath.Join(c.dir, name), peerAddr: freeAddr(t), clientAddr: freeAddr(t),
		})
		peers = append(peers, c.members[number].peerAddr)
	}

	token := filepath.Join(c.dir, "cluster-token")
	must(run("token", "generate", "--out", token))(t)
	for _, m := range c.members {
		c.start(m, "--join", strings.Join(peers, ","), "--token-file", token)
	}
	eventually(t, "all members vote", func() bool {
		list, _ := run("member", "ls", "--json", "--data-dir", c.members[0].dir)
		return bytes.Count(list, []byte(`"voter"`)) == size
	})
	return c
}

func (c *cluster) start(m *member, options ...string) {
	log := must(os.Create(m.dir + ".log"))(c.t)
	defer log.Close()

	process := exec.Command(os.Getenv("RAFT_KV_BIN"), append([]string{"start", "--name", m.name,
		"--data-dir", m.dir, "--listen-addr", m.peerAddr, "--etcd-addr", m.clientAddr,
		"--worker-heartbeat", "1s"}, options...)...)
	process.Stderr = log
	// It must also end if the test is killed.
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(c.t, process.Start())

	m.process = process
	c.t.Cleanup(m.kill)
}

func (m *member) kill() {
	m.process.Process.Kill()
	m.process.Wait()
}

// pause returns when all threads have stopped. Until then, the member may still answer.
func (m *member) pause(t *testing.T) {
	check(t, m.process.Process.Signal(syscall.SIGSTOP))
	must(syscall.Wait4(m.process.Process.Pid, nil, syscall.WUNTRACED, nil))(t)
}

func (m *member) resume(t *testing.T) { check(t, m.process.Process.Signal(syscall.SIGCONT)) }

func (c *cluster) memberAt(clientAddr string) *member {
	return c.members[slices.IndexFunc(c.members, func(m *member) bool { return m.clientAddr == clientAddr })]
}

// cli runs a command as an administrator, through the last member. It is repeated until it succeeds.
func (c *cluster) cli(words ...string) (result map[string]any) {
	c.t.Helper()
	words = append(words, "--json", "--data-dir", c.members[len(c.members)-1].dir)
	for deadline := time.Now().Add(limit); ; time.Sleep(200 * time.Millisecond) {
		output, err := run(words...)
		if err == nil {
			check(c.t, json.NewDecoder(bytes.NewReader(output)).Decode(&result))
			return result
		}
		if time.Now().After(deadline) {
			c.t.Fatal(err)
		}
	}
}

func run(words ...string) ([]byte, error) {
	var stderr bytes.Buffer
	command := exec.Command(os.Getenv("RAFT_KV_BIN"), words...)
	command.Stderr = &stderr
	output, err := command.Output()
	if err != nil {
		err = fmt.Errorf("raft-kv %v: %w: %s", words, err, &stderr)
	}
	return output, err
}

// config knows only the first member.
func (c *cluster) config(name string, role ...string) raftkv.Config {
	return raftkv.Config{
		Dir:       filepath.Join(c.dir, name),
		Name:      name,
		Endpoints: []string{c.members[0].clientAddr},
		Token:     c.cli(append([]string{"token", "create"}, role...)...)["token"].(string),
		Logger:    slog.New(slog.NewTextHandler(c.t.Output(), nil)).With("node", name),
	}
}

func (c *cluster) connect(name string) *raftkv.Client {
	client := must(raftkv.Connect(within(c.t), c.config(name, "client", "--orchestrator")))(c.t)
	c.t.Cleanup(client.Close)
	return client
}

// startAgent returns once the worker has its session.
func (c *cluster) startAgent(config raftkv.Config) (*raftkv.Agent, raftkv.Changes) {
	agent := must(raftkv.StartAgent(within(c.t), config, nil))(c.t)
	c.t.Cleanup(agent.Close)
	return agent, must(agent.Next(within(c.t)))(c.t)
}

// freeAddr returns an address whose port is free for TCP and UDP.
func freeAddr(t *testing.T) string {
	for {
		tcp := must(net.Listen("tcp", "127.0.0.1:0"))(t)
		udp, err := net.ListenPacket("udp", tcp.Addr().String())
		tcp.Close()
		if err == nil {
			udp.Close()
			return tcp.Addr().String()
		}
	}
}

func within(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	t.Cleanup(cancel)
	return ctx
}

func eventually(t *testing.T, what string, isTrue func() bool) {
	t.Helper()
	for deadline := time.Now().Add(limit); !isTrue(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("after %v, it is not true that %s", limit, what)
		}
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func must[T any](value T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		check(t, err)
		return value
	}
}

func expectError(t *testing.T, err error, kinds ...error) {
	t.Helper()
	for _, kind := range kinds {
		if !errors.Is(err, kind) {
			t.Fatalf("expected %q, got %v", kind, err)
		}
	}
}
