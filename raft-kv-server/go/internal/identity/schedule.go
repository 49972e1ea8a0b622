package identity

import (
	"math/rand/v2"
	"time"
)

const (
	// backDate is how long before its issue a certificate is valid, in case clocks differ.
	backDate = 48 * time.Hour
	// minRenewalInterval is the minimum time between two scheduled renewals, in case a new
	// certificate is due immediately.
	minRenewalInterval = time.Second
	// checkInterval is the longest wait before the time is checked again, because the system clock
	// can jump.
	checkInterval = 10 * time.Second
)

// Schedule decides when one certificate is renewed. The Rust crate raft-kv-pki has the same rules,
// and its testdata/renewal_schedule.json tests both.
type Schedule struct {
	due time.Time
	// position is this node's random position within any period in which it may renew, from 0 to 1.
	// It keeps a fleet from renewing all at once.
	position float64
}

// Schedule plans the renewal between 50% and 80% of the certificate's lifetime.
func (id *Identity) Schedule() Schedule {
	return newSchedule(id.Chain[0].NotBefore, id.Chain[0].NotAfter, rand.Float64())
}

func newSchedule(from, until time.Time, position float64) Schedule {
	// External signers may not backdate certificates.
	if issued := from.Add(backDate); issued.Before(until) {
		from = issued
	}
	return Schedule{due: from.Add(scale(until.Sub(from), 0.5+0.3*position)), position: position}
}

// ReceivedAt adjusts the schedule for a certificate that the node has received at now.
func (s Schedule) ReceivedAt(now time.Time) Schedule {
	if earliest := now.Add(minRenewalInterval); s.due.Before(earliest) {
		s.due = earliest
	}
	return s
}

// RootChanged brings the renewal forward, because the cluster has announced at now that another root
// issues certificates, and that nodes should renew within the given time.
func (s *Schedule) RootChanged(now time.Time, within time.Duration) {
	if latest := now.Add(scale(within, s.position)); latest.Before(s.due) {
		s.due = latest
	}
}

// Wait returns how long to wait before calling it again, or 0 if the renewal is due.
func (s Schedule) Wait(now time.Time) time.Duration {
	return min(max(s.due.Sub(now), 0), checkInterval)
}

func scale(period time.Duration, factor float64) time.Duration {
	return time.Duration(float64(period) * factor)
}
