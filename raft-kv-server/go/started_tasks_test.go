package raftkv

import "testing"

// after says what a worker does with the task "t" in these states, or without it.
func after(started startedTasks, states ...TaskState) (action string) {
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
	one := startedTasks{}
	restarted := func() startedTasks {
		return startedTasks{"t": newStartedTask(&AssignedTask{Id: "t"}, toldNothing)}
	}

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
		{after(startedTasks{}, Running, Running), "inherit"},
		{after(startedTasks{}, Running, Complete), ""},
		{after(startedTasks{}, Running, Orphaned), ""},
		{after(startedTasks{}, Shutdown, Assigned), "end unstarted"},
	} {
		if step.did != step.expected {
			t.Errorf("step %d: %q, not %q", number, step.did, step.expected)
		}
	}
}
