package raftkv_test

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"raft-kv.example/raftkv"
)

type service struct {
	Image    string `json:"image"`
	Replicas uint64 `json:"replicas"`
}

var services = raftkv.Kind[service]{
	Name:    "service",
	Indexes: []raftkv.Index{{Name: "replicas", Path: "/replicas"}},
}

func createService(t *testing.T, store raftkv.Store, name string, spec service) *raftkv.Object[service] {
	t.Helper()
	object := &raftkv.Object[service]{ID: name, Name: name, Spec: spec}
	check(t, services.Create(within(t), store, object))
	return object
}

func TestUnusableSettingsAreRejected(t *testing.T) {
	c, other := startCluster(t, 1), startCluster(t, 1)
	valid := c.config("manager", "client", "--orchestrator")

	for part, change := range map[string]func(*raftkv.Config){
		"needs Dir, Name and Endpoints": func(config *raftkv.Config) { config.Endpoints = nil },
		"use HOST:PORT":                 func(config *raftkv.Config) { config.Endpoints = []string{"host"} },
		"no join token":                 func(config *raftkv.Config) { config.Token = "" },
		"truncated":                     func(config *raftkv.Config) { config.Token = config.Token[:90] },
		"for the role worker":           func(config *raftkv.Config) { config.Token = c.config("w", "worker").Token },
		"nothing was sent to it":        func(config *raftkv.Config) { config.Token = other.config("m", "client").Token },
	} {
		config := valid
		config.Dir = t.TempDir()
		change(&config)

		_, err := raftkv.Connect(within(t), config)
		if expectError(t, err, raftkv.ErrRejected); !strings.Contains(err.Error(), part) {
			t.Errorf("expected %q in %q", part, err)
		}
	}
}

func TestErrorsSayWhatHasBecomeOfARequest(t *testing.T) {
	c := startCluster(t, 1)
	client, ctx := c.connect("manager"), within(t)

	web := createService(t, client, "web", service{Image: "v1"})
	expectError(t, services.Create(ctx, client, web), raftkv.ErrRejected, raftkv.ErrExists)
	_, err := services.Get(ctx, client, "db")
	expectError(t, err, raftkv.ErrRejected, raftkv.ErrNotFound)
	expectError(t, services.Create(ctx, client, &raftkv.Object[service]{Name: "\xff"}), raftkv.ErrRejected)

	outdated := *web
	web.Spec.Image = "v2"
	check(t, services.Update(ctx, client, web))
	expectError(t, services.Delete(ctx, client, &outdated), raftkv.ErrRejected, raftkv.ErrConflict)

	c.members[0].pause(t)
	expectError(t, services.Delete(ctx, client, web), raftkv.ErrUnknownOutcome)

	brief, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	expectError(t, services.Delete(brief, client, web), raftkv.ErrNotDone, context.DeadlineExceeded)
}

func TestObjectsAreListedAndKeepTheFieldsOfANewerManager(t *testing.T) {
	client, ctx := startCluster(t, 1).connect("manager"), within(t)
	raw := raftkv.Kind[[]byte]{Name: services.Name}
	check(t, services.AddIndexes(ctx, client))
	for name, spec := range map[string]string{"web": `{"replicas":1,"team":"a"}`, "odd": `{"replicas":"1"}`} {
		check(t, raw.Create(ctx, client, &raftkv.Object[[]byte]{Name: name, Spec: []byte(spec)}))
	}

	invalid := 0
	for object, err := range services.List(ctx, client, raftkv.ByIndex("replicas", "1")) {
		if err != nil {
			expectError(t, err, raftkv.ErrInvalidSpec)
			invalid++
			continue
		}
		object.Spec.Replicas = 2
		check(t, services.Update(ctx, client, object))
	}

	stored := string(must(raw.Get(ctx, client, "web"))(t).Spec)
	if invalid != 1 || stored != `{"image":"","replicas":2,"team":"a"}` {
		t.Errorf("%d objects are invalid, and the other is %s", invalid, stored)
	}
}

func TestCertificatesAreRenewedAfterTheOnlyGivenMemberIsGone(t *testing.T) {
	c := startCluster(t, 3)
	client := c.connect("manager")
	agent, _ := c.startAgent(c.config("worker", "worker"))
	read := func(node, file string) []byte {
		content, _ := os.ReadFile(filepath.Join(c.dir, node, file))
		return content
	}
	eventually(t, "both know all members", func() bool {
		return len(bytes.Fields(append(read("manager", "managers"), read("worker", "managers")...))) == 6
	})
	oldRoot := read("manager", "cacert.pem")

	c.members[0].kill()
	c.cli("member", "rm", c.members[0].name, "--force")
	c.cli("ca", "rotate", "--stolen", "--yes")

	for _, node := range []string{"manager", "worker"} {
		eventually(t, node+" no longer trusts the old root", func() bool {
			return !bytes.Contains(read(node, "cacert.pem"), oldRoot)
		})
	}
	eventually(t, "both are served", func() bool {
		_, err := client.Etcd().Put(within(t), "key", "value")
		return err == nil && agent.Member() != ""
	})

	// The files work for a restart, and for the command line.
	client.Close()
	config := c.config("manager", "client")
	config.Token = ""
	must(raftkv.Connect(within(t), config))(t).Close()
	must(run("get", "key", "--cert-dir", config.Dir, "--endpoints", c.members[1].peerAddr))(t)
}
