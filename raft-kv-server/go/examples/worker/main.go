// A worker that runs the spec of each task as a shell command.
//
// Usage: RAFT_KV_TOKEN=… worker NAME HOST:2379
package main

import (
	"context"
	"errors"
	"io"
	"log"
	"os"
	"os/exec"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"raft-kv.example/raftkv"
)

const (
	// startTime is when a command counts as running. So a deployment of one that ends at once stops
	// at its first replica.
	startTime = time.Second
	// stopTime is how long a command has to end before it is killed.
	stopTime = 10 * time.Second
	// guard runs the command $1, and kills its process group when file 3 is closed. The kernel closes
	// that even if this worker is killed.
	guard = `(trap '' TERM; read -r _; kill -KILL 0) <&3 >/dev/null 2>&1 & exec sh -c "$1" 3<&-`
)

// execute runs a command until it ends, or ctx does. It returns the last status of the task.
func execute(ctx context.Context, command string, onRunning func()) raftkv.Status {
	reader, lifeline, err := os.Pipe()
	if err != nil {
		return raftkv.Status{State: raftkv.Rejected, Err: err}
	}
	defer reader.Close()
	defer lifeline.Close()

	process := exec.CommandContext(ctx, "sh", "-c", guard, "sh", command)
	process.ExtraFiles = []*os.File{reader}
	// Unlike with a file, Run then waits for all processes that write to it, and not only for the shell.
	process.Stdout, process.Stderr = io.MultiWriter(os.Stdout), io.MultiWriter(os.Stderr)
	process.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	process.Cancel = func() error { return syscall.Kill(-process.Process.Pid, syscall.SIGTERM) }
	process.WaitDelay = stopTime

	defer time.AfterFunc(startTime, onRunning).Stop()
	err = process.Run()

	status := raftkv.Status{State: raftkv.Complete}
	if ctx.Err() != nil {
		status.State = raftkv.Shutdown
	} else if err != nil && !errors.Is(err, exec.ErrWaitDelay) {
		status = raftkv.Status{State: raftkv.Failed, Err: err}
	}
	if code := process.ProcessState.ExitCode(); code >= 0 {
		status.ExitCode = new(uint32(code))
	}
	return status
}

// work runs tasks until ctx ends or the worker is removed, and then stops them.
func work(ctx context.Context, agent *raftkv.Agent) error {
	var processes sync.WaitGroup
	defer processes.Wait()
	running, stopAll := context.WithCancel(context.Background())
	defer stopAll()
	// This is deferred last, so it runs first: the stopped tasks must be replaced on other workers.
	defer agent.SetProblem(errors.New("it is shutting down"))

	stops := map[string]context.CancelFunc{}
	for {
		changes, err := agent.Next(ctx)
		if errors.Is(err, raftkv.ErrLockedOut) {
			log.Print(err) // it goes on when an operator has readmitted it
			continue
		} else if err != nil {
			return err
		}

		for _, id := range changes.Stop {
			if stop := stops[id]; stop != nil {
				stop()
			} else {
				agent.Report(id, raftkv.Status{State: raftkv.Shutdown})
			}
		}
		for _, id := range changes.Inherited {
			agent.Report(id, raftkv.Status{State: raftkv.Failed, Message: "it has ended with its worker"})
		}
		for _, id := range changes.Removed {
			delete(stops, id)
		}
		for _, task := range changes.Start {
			ctx, stop := context.WithCancel(running)
			stops[task.Id] = stop
			processes.Go(func() {
				defer stop()
				onRunning := func() { agent.Report(task.Id, raftkv.Status{State: raftkv.Running}) }
				agent.Report(task.Id, execute(ctx, string(task.Spec), onRunning))
			})
		}
	}
}

func run(name string, endpoints []string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	token := os.Getenv("RAFT_KV_TOKEN")
	os.Unsetenv("RAFT_KV_TOKEN") // tasks must not inherit it
	config := raftkv.Config{Dir: "data/" + name, Name: name, Endpoints: endpoints, Token: token}
	agent, err := raftkv.StartAgent(ctx, config, nil)
	if err != nil {
		return err
	}
	defer agent.Close() // this also sends the last reports

	if err := work(ctx, agent); ctx.Err() == nil {
		return err
	}
	return nil
}

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: RAFT_KV_TOKEN=… worker NAME HOST:2379")
	}
	if err := run(os.Args[1], os.Args[2:]); err != nil {
		log.Fatal(err)
	}
}
