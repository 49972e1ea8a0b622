package raftkv

import (
	"testing"

	pb "raft-kv.example/raftkv/raftkvpb"
)

// after says what a worker does with the task "t" in these states, or without it.
func after(started *startedTasks, states ...TaskState) (action string) {
	tasks := map[string]*AssignedTask{}
	if len(states) > 0 {
		tasks["t"] = &AssignedTask{Id: "t", Desired: states[0], Reported: states[1]}
	}

	var changes Changes
	unwanted := started.decide(&changes, tasks)
	for name, count := range map[string]int{
		"start": len(changes.Start), "stop": len(changes.Stop),
		"inherit": len(changes.Inherited), "end unstarted": len(unwanted),
	} {
		if count > 0 {
			action += name
		}
	}
	return action
}

func TestWhatMayStart(t *testing.T) {
	one := newStartedTasks()
	restarted := func() *startedTasks { return newStartedTasks(&pb.WorkerClaim{Id: "t", State: Assigned}) }

	for number, step := range []struct{ did, expected string }{
		// A task is started once, and stopped once.
		{after(one, Ready, Assigned), ""},
		{after(one, Running, Ready), "start"},
		{after(one, Running, Ready), ""},
		{after(one, Shutdown, Orphaned), "stop"},
		{after(one), ""},
		// A restarted worker starts nothing again.
		{after(restarted(), Running, Assigned), "inherit"},
		{after(restarted(), Running, Complete), ""},
		{after(restarted(), Shutdown, Running), "stop"},
		{after(restarted()), "stop"},
		// One without its records follows the reported state.
		{after(newStartedTasks(), Running, Running), "inherit"},
		{after(newStartedTasks(), Running, Complete), ""},
		{after(newStartedTasks(), Running, Orphaned), ""},
		{after(newStartedTasks(), Shutdown, Assigned), "end unstarted"},
	} {
		if step.did != step.expected {
			t.Errorf("step %d: %q, not %q", number, step.did, step.expected)
		}
	}
}

func TestAReusedIDStartsANewTaskOnceThePreviousOneHasEnded(t *testing.T) {
	started := newStartedTasks()
	after(started, Running, Assigned)

	tasks := map[string]*AssignedTask{"t": {Id: "t", Created: 1, Desired: Running, Reported: Assigned}}
	var first, second Changes
	started.decide(&first, tasks)
	if len(first.Stop) != 1 || len(first.Start) != 0 || started.hasReleased() {
		t.Fatalf("while the previous task runs: %+v", first)
	}

	if started.report(&pb.WorkerTaskStatus{Id: "t", State: Shutdown}) || !started.hasReleased() {
		t.Fatal("the end of the previous task must release the new one, and must not be sent")
	}
	started.decide(&second, tasks)
	running := &pb.WorkerTaskStatus{Id: "t", State: Running}
	if len(second.Start) != 1 || !started.report(running) || running.Created != 1 {
		t.Errorf("afterwards: %+v, %v", second, running)
	}
}
