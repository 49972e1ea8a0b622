// Several workers whose tasks do nothing, for the suite fleet-go of jepsen/. It is the twin of `host`
// in jepsen/src/fleet_programs.rs, and prints the same events.
//
// Usage: fleethost HOST_NUMBER WORKERS ENDPOINT TOKEN
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"raft-kv.example/raftkv"
)

type object = map[string]any

var events = log.New(os.Stdout, "", 0)

func emit(kind string, fields object) {
	now := time.Now()
	at := object{"secs_since_epoch": now.Unix(), "nanos_since_epoch": now.Nanosecond()}
	line, _ := json.Marshal(object{"at": at, "change": object{kind: fields}})
	events.Print(string(line))
}

func work(agent *raftkv.Agent, host int, name string) error {
	for member := ""; ; {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		changes, err := agent.Next(ctx)
		cancel()
		if err != nil && !errors.Is(err, context.DeadlineExceeded) {
			return err
		}

		if current := agent.Member(); current != member {
			member = current
			session := object{"worker": name}
			if member != "" {
				session["manager"] = member
			}
			emit("session", session)
		}

		// The tasks of the previous process have ended with it.
		for _, id := range append(changes.Stop, changes.Inherited...) {
			emit("stop", object{"id": id})
			agent.Report(id, raftkv.Status{State: raftkv.Shutdown})
		}
		for _, task := range changes.Start {
			running := object{"host": host, "service": task.Service, "slot": task.Slot, "image": string(task.Spec)}
			emit("start", object{"id": task.Id, "task": running})
			agent.Report(task.Id, raftkv.Status{State: raftkv.Running})
		}
	}
}

func main() {
	host, hostErr := strconv.Atoi(os.Args[1])
	workers, workersErr := strconv.Atoi(os.Args[2])
	if err := errors.Join(hostErr, workersErr); err != nil {
		log.Fatal(err)
	}

	for number := range workers {
		name := fmt.Sprintf("w%d-%d", host, number)
		config := raftkv.Config{Dir: name, Name: name, Endpoints: os.Args[3:4], Token: os.Args[4]}
		agent, err := raftkv.StartAgent(context.Background(), config, nil)
		if err != nil {
			log.Fatal(err)
		}
		go func() { log.Fatal(work(agent, host, name)) }()
	}
	select {}
}
