package raftkv

import (
	"fmt"
	"time"
)

const (
	// If a write of the journal takes longer than journalTimeout, the disk counts as hung.
	journalTimeout = 10 * time.Second
	// After a failure, the journal is written again at this interval, to find out when the disk has
	// recovered.
	journalRetryInterval = 5 * time.Second
)

// record writes the new tasks to disk. If it can't, they are rejected, and the others keep running.
func (a *Agent) record(changes Changes) Changes {
	if len(changes.Start) == 0 {
		return changes
	}

	if err := a.writeJournal(); err != nil {
		a.node.log.Error("new tasks are rejected, because they can't be recorded", "error", err)
		for _, task := range changes.Start {
			a.Report(task.Id, Status{State: Rejected, Err: err})
		}
		changes.Start = nil
	}
	return changes
}

// writeJournal fails at once for as long as an earlier failure lasts.
func (a *Agent) writeJournal() error {
	a.mu.Lock()
	problem := a.diskProblem
	a.mu.Unlock()
	if problem != nil {
		return problem
	}

	written := a.beginWrite()
	select {
	case problem = <-written:
		written = nil
	case <-time.After(journalTimeout):
		problem = fmt.Errorf("writing %s takes more than %v", a.node.dir.Path(startedFile), journalTimeout)
	}

	if problem != nil {
		a.setDiskProblem(problem)
		go a.awaitRecovery(written)
	}
	return problem
}

func (a *Agent) beginWrite() <-chan error {
	claims, written := a.claims(), make(chan error, 1)
	go func() { written <- writeStartedTasks(a.node.dir, claims) }()
	return written
}

// awaitRecovery writes the journal until that succeeds. A write can't be cancelled, so it first waits
// for the pending one, if there is one.
func (a *Agent) awaitRecovery(pending <-chan error) {
	for {
		if pending == nil {
			if !sleep(a.node.ctx, journalRetryInterval) {
				return
			}
			pending = a.beginWrite()
		}

		select {
		case err := <-pending:
			if a.setDiskProblem(err); err == nil {
				return
			}
			pending = nil
		case <-a.node.ctx.Done():
			return
		}
	}
}

func (a *Agent) setDiskProblem(problem error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.diskProblem = problem
	a.reported.send()
}
