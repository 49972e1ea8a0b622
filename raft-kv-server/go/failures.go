package raftkv

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	pb "raft-kv.example/raftkv/raftkvpb"
)

const (
	// lastingFailures is the number of failures in a row that raises an alert. They take 3 s.
	lastingFailures = 6
	// maxSeparateAlerts is the number of IDs with an alert of their own. The others share one.
	maxSeparateAlerts = 32
	maxAlertTextBytes = 1024
	alertInterval     = 5 * time.Second
)

// failures has an alert for each ID that keeps failing. Its subject is CONTROLLER/ID, by which the
// cluster knows that the controller ends it.
type failures struct {
	leader  *Leader
	kind    string
	changed signal

	mu sync.Mutex
	// texts has the last error of each such ID.
	texts map[string]string
}

func newFailures(leader *Leader, kind string) *failures {
	return &failures{leader: leader, kind: kind, changed: newSignal(), texts: map[string]string{}}
}

// note takes the result of a call.
func (f *failures) note(id string, err error, times int) {
	var text string
	if err != nil {
		name := id
		if object, _ := f.leader.cache.object(f.kind, id); object != nil {
			name = object.Name
		}
		f.leader.conn.node.log.Warn("Reconcile has failed; retrying",
			"controller", f.leader.name, f.kind, name, "error", err)
		text = fmt.Sprintf("the controller %s fails for %s %s: %v", f.leader.name, f.kind, name, err)
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	if _, isKnown := f.texts[id]; isKnown && err == nil {
		delete(f.texts, id)
		f.changed.send()
	} else if times >= lastingFailures || isStall(err) {
		f.texts[id] = truncate(text, maxAlertTextBytes)
		f.changed.send()
	}
}

// publish keeps the alerts current until ctx ends. Those of an earlier leader last until this one
// has had the time to fail, too.
func (f *failures) publish(ctx context.Context) {
	for sleep(ctx, alertInterval) {
		if err := f.settle(ctx); err != nil {
			f.leader.conn.node.log.Debug("can't update the alerts", "error", err)
			continue
		}
		select {
		case <-f.changed:
		case <-ctx.Done():
		}
	}
}

// wanted returns the texts by subject.
func (f *failures) wanted(prefix string) map[string]string {
	f.mu.Lock()
	defer f.mu.Unlock()

	alerts := map[string]string{}
	for at, id := range slices.Sorted(maps.Keys(f.texts)) {
		if at == maxSeparateAlerts {
			alerts[prefix+"others"] = "the controller " + f.leader.name + " fails for more objects"
			break
		}
		alerts[truncate(prefix+id, maxIDBytes)] = f.texts[id]
	}
	return alerts
}

func (f *failures) settle(ctx context.Context) error {
	const cause = pb.AlertCause_ALERT_CAUSE_CONTROLLER_FAILING
	name, term := f.leader.Fence()
	alerts, wanted := pb.NewAlertServiceClient(f.leader.conn), f.wanted(name+"/")

	active, err := alerts.ListAlerts(ctx, &pb.ListAlertsRequest{})
	if err != nil {
		return err
	}
	for _, alert := range active.Alerts {
		if alert.Cause != cause || !strings.HasPrefix(alert.Subject, name+"/") {
			continue
		}
		if text, isWanted := wanted[alert.Subject]; !isWanted {
			request := &pb.EndAlertRequest{Cause: cause, Subject: alert.Subject, FenceName: name, Fence: term}
			if _, err := alerts.EndAlert(ctx, request); err != nil {
				return err
			}
		} else if text == alert.Text {
			delete(wanted, alert.Subject)
		}
	}

	for subject, text := range wanted {
		request := &pb.RaiseAlertRequest{Cause: cause, Subject: subject, Text: text, FenceName: name, Fence: term}
		if _, err := alerts.RaiseAlert(ctx, request); err != nil {
			return err
		}
	}
	return nil
}
