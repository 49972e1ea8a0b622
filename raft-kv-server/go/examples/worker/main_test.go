package main

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"raft-kv.example/raftkv"
)

func TestExitCodesAreReported(t *testing.T) {
	for command, state := range map[string]raftkv.TaskState{"exit 0": raftkv.Complete, "exit 3": raftkv.Failed} {
		status := execute(t.Context(), command, func() {})
		if status.State != state || *status.ExitCode != uint32(command[5]-'0') {
			t.Errorf("%s: %+v", command, status)
		}
	}
}

func TestAChildOfTheShellHasTimeToStop(t *testing.T) {
	done := filepath.Join(t.TempDir(), "done")
	ctx, stop := context.WithCancel(t.Context())
	execute(ctx, "(trap 'sleep 1; touch "+done+"' TERM; sleep 1000); true", stop)
	if _, err := os.Stat(done); err != nil {
		t.Error(err)
	}
}

func TestNoProcessIsLeftBehind(t *testing.T) {
	fifo := filepath.Join(t.TempDir(), "fifo")
	if err := syscall.Mkfifo(fifo, 0o600); err != nil {
		t.Fatal(err)
	}

	// The pipe ends when the child does, which ignores the request to stop.
	ended := make(chan error)
	go func() {
		pipe, err := os.Open(fifo)
		if err == nil {
			_, err = io.ReadAll(pipe)
		}
		ended <- err
	}()

	ctx, stop := context.WithCancel(t.Context())
	status := execute(ctx, "(trap '' TERM; exec sleep 1000) >"+fifo+" 2>&1 & wait", stop)
	if err := <-ended; err != nil || status.State != raftkv.Shutdown {
		t.Errorf("%v, %+v", err, status)
	}
}
