package raftkv

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"

	pb "raft-kv.example/raftkv/raftkvpb"
)

const (
	defaultHeartbeat     = 5 * time.Second
	maxStatusesPerReport = 100
	maxClaims            = 1000
	// maxTakenSessions is how many sessions in a row are taken at once if another worker has the same
	// certificate and instance. A single one can be taken by an earlier request, which a slow member
	// has carried out late.
	maxTakenSessions = 5
	// maxSlowness limits the factor of the time to respond. If one member after the other is late,
	// the cause may be the network or the load.
	maxSlowness = 8
)

// Why a session has ended.
var (
	errLate     = errors.New("the member has not responded in time")
	errTaken    = errors.New("a newer session was opened")
	errRestored = errors.New("the cluster was restored; naming this worker's tasks")
	errInUse    = errors.New("another process has this worker's session; waiting until it has closed " +
		"the session or missed its heartbeats")
	errClosed  = errors.New("the agent is closed")
	errReturn  = errors.New("the preferred member serves again")
	errMistake = errors.New("the members reject a message of this worker; check that the " +
		"versions are compatible")
)

// sessions is what one session of a worker passes on to the next. The protocol is described in
// docs/src/orchestrate/workers.md.
type sessions struct {
	agent *Agent
	// token is that of the last update that has arrived.
	token []byte
	// parts are those of an update that is not complete. On a slow link, it can take several sessions.
	parts     []*pb.WorkerUpdate
	interval  time.Duration
	slowness  time.Duration
	taken     int
	mustClaim bool
}

// longestPause lets a worker try three members before it is unreachable.
func (s *sessions) longestPause() time.Duration { return s.interval * 2 / 5 }

// responseTimeout is random, so that not all workers leave an overloaded member at once.
func (s *sessions) responseTimeout() time.Duration {
	return s.interval*s.slowness/2 + randomUpTo(s.longestPause())
}

// keepSession opens one session after the other, until the agent is closed.
func (a *Agent) keepSession() {
	all := &sessions{agent: a, interval: defaultHeartbeat, slowness: 1}
	pauses, hasWarned := newPauses(defaultHeartbeat), false

	for {
		last := &session{sessions: all}
		err := last.run()
		if last.hasUpdated {
			pauses.Reset()
			hasWarned = false
		}

		pause := min(pauses.NextBackOff(), randomUpTo(all.longestPause()))
		switch {
		case a.node.ctx.Err() != nil || errors.Is(err, errClosed):
			a.end(errClosed)
			return
		case errors.Is(err, errMistake):
			a.end(err)
			return
		case errors.Is(err, errTaken):
			if all.taken++; all.taken >= maxTakenSessions {
				a.end(ErrSessionTaken)
				return
			}
		case errors.Is(err, errInUse):
			if !hasWarned {
				a.node.log.Warn(err.Error())
				hasWarned = true
			}
			a.postponeLoss()
		case errors.Is(err, errRestored):
			a.node.log.Info(err.Error())
			all.mustClaim, pause = true, 0 // scheduling waits for this worker
		case errors.Is(err, errReturn):
			a.node.reconnect(true)
			pause = 0
		case last.member != nil:
			// On a slow link, the response is behind a large update, at any member.
			if errors.Is(err, errLate) && !last.hasUpdated {
				all.slowness = min(2*all.slowness, maxSlowness)
			}
			if !hasWarned {
				a.node.log.Warn("the session has ended; reconnecting", "member", last.member, "error", err)
				hasWarned = true
			}
			a.node.leave(last.member)
		}
		sleep(a.node.ctx, pause)
	}
}

func (a *Agent) end(why error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.ended = why
	close(a.hasEnded)
	a.changed.send()
}

// postponeLoss is called when another process has the session. The worker is then ready, so the tasks
// that this process has inherited are not being replaced.
func (a *Agent) postponeLoss() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.hadSession && !a.lostAt.IsZero() {
		a.lostAt = time.Now().Add(defaultHeartbeat)
	}
}

// session is one stream to one member.
type session struct {
	*sessions
	ctx    context.Context
	end    context.CancelCauseFunc
	stream grpc.BidiStreamingClient[pb.SessionRequest, pb.SessionResponse]
	member *member

	opened             time.Time
	isOpen, hasUpdated bool
	// asked has the times of the requests that no beat has answered, the oldest first.
	asked     []time.Time
	heartbeat <-chan time.Time
	// nextHeartbeat is when that timer fires.
	nextHeartbeat time.Time
	// watchdog ends the session if the member is late. That also ends a Send that is blocked.
	watchdog *time.Timer
	// report is the one that awaits its acknowledgement.
	report  *pb.WorkerReport
	reports uint64
	// problem is the problem that was last reported to the member.
	problem      string
	hasSentClose bool
}

// run waits for a connection, and returns why the session on it has ended.
func (s *session) run() error {
	s.ctx, s.end = context.WithCancelCause(s.agent.node.ctx)
	defer s.end(nil)

	stream, err := pb.NewWorkerServiceClient(s.agent.node.conn).Session(s.ctx)
	if err != nil {
		return err
	}
	s.stream, s.member, s.opened = stream, memberOf(stream), time.Now()
	s.watchdog = time.AfterFunc(s.responseTimeout(), func() { s.end(errLate) })
	defer s.watchdog.Stop()
	defer s.close()

	messages := make(chan *pb.SessionResponse)
	go s.receive(messages)
	go s.awaitPreferred(s.interval)
	s.open()

	for {
		select {
		case message := <-messages:
			if err := s.take(message); err != nil {
				return err
			}
		case <-s.heartbeat:
			// The member must go on hearing this worker while its beats are late.
			s.scheduleHeartbeat()
			s.ask(&pb.SessionRequest{Payload: &pb.SessionRequest_Heartbeat{Heartbeat: &pb.WorkerHeartbeat{}}})
		case <-s.agent.reported:
		case <-s.ctx.Done():
			return context.Cause(s.ctx)
		}
		s.sendNews()
	}
}

func (s *session) receive(messages chan<- *pb.SessionResponse) {
	for {
		message, err := s.stream.Recv()
		if err != nil {
			s.end(err)
			return
		}
		select {
		case messages <- message:
		case <-s.ctx.Done():
			return
		}
	}
}

// awaitPreferred ends a session at another member once the preferred one accepts connections. So
// the sessions of a fleet stay spread.
func (s *session) awaitPreferred(interval time.Duration) {
	n := s.agent.node
	for sleep(s.ctx, 5*interval+randomUpTo(10*interval)) {
		preferred := n.endpoints()[:1]
		if preferred[0] == s.member.endpoint {
			continue
		}
		if trial, failed := dialFirst(s.ctx, preferred, n.identity().TLS(), 0); failed == nil {
			trial.Close()
			s.end(errReturn)
		}
	}
}

func (s *session) open() {
	open := &pb.OpenSession{Resume: s.token, Instance: s.agent.instance}
	if s.mustClaim {
		claims := s.agent.claims()
		open.Claims = &pb.WorkerClaims{Tasks: claims[:min(len(claims), maxClaims)]}
	}

	s.agent.mu.Lock()
	s.agent.endSession = s.end
	open.Description = s.agent.describe()
	s.agent.mu.Unlock()

	s.problem = open.Description.Problem
	s.ask(&pb.SessionRequest{Payload: &pb.SessionRequest_Open{Open: open}})
}

func (s *session) close() {
	s.agent.mu.Lock()
	defer s.agent.mu.Unlock()
	s.agent.member = ""
}

// ask sends a request that a beat answers.
func (s *session) ask(request *pb.SessionRequest) {
	if len(s.asked) == 0 {
		s.watchdog.Reset(s.responseTimeout())
	}
	s.asked = append(s.asked, time.Now())
	s.send(request)
}

func (s *session) scheduleHeartbeat() {
	s.heartbeat, s.nextHeartbeat = time.After(s.interval), time.Now().Add(s.interval)
}

func (s *session) send(message *pb.SessionRequest) {
	// With io.EOF, Recv has the reason.
	if err := s.stream.Send(message); err != nil && err != io.EOF {
		s.end(err)
	}
}

// sendNews sends what the member does not know yet: a problem, statuses, or the shutdown.
func (s *session) sendNews() {
	if !s.isOpen || s.hasSentClose {
		return
	}

	var statuses []*pb.WorkerTaskStatus
	s.agent.mu.Lock()
	description, isClosing := s.agent.describe(), s.agent.isClosing
	for _, status := range s.agent.unacknowledged {
		if statuses = append(statuses, status); len(statuses) == maxStatusesPerReport {
			break
		}
	}
	s.agent.mu.Unlock()

	// A problem goes first, so that the tasks that it makes fail are retried on other workers.
	if description.Problem != s.problem {
		s.problem = description.Problem
		s.send(&pb.SessionRequest{Payload: &pb.SessionRequest_Describe{Describe: description}})
	}

	switch {
	case s.report != nil:
		// One report is in flight at a time.
	case len(statuses) > 0:
		s.reports++
		s.report = &pb.WorkerReport{Number: s.reports, Statuses: statuses}
		s.send(&pb.SessionRequest{Payload: &pb.SessionRequest_Report{Report: s.report}})
	case isClosing:
		s.hasSentClose = true
		s.send(&pb.SessionRequest{Payload: &pb.SessionRequest_Close{Close: &pb.CloseSession{}}})
	}
}

// take processes a message. An error ends the session.
func (s *session) take(message *pb.SessionResponse) (err error) {
	s.agent.mu.Lock()
	defer s.agent.mu.Unlock()
	if s.agent.noteLoss(); errors.Is(context.Cause(s.ctx), errLate) {
		return errLate
	}

	switch payload := message.Payload.(type) {
	case *pb.SessionResponse_Beat:
		s.takeBeat(payload.Beat)
	case *pb.SessionResponse_Update:
		err = s.takeUpdate(payload.Update)
	case *pb.SessionResponse_Acknowledged:
		s.takeAcknowledgement(payload.Acknowledged.Number)
	case *pb.SessionResponse_Ended:
		err = whyEnded(payload.Ended.Reason)
	}

	s.watchdog.Reset(max(time.Until(s.nextHeartbeat), 0) + s.responseTimeout())
	return err
}

func (s *session) takeBeat(beat *pb.HeartbeatAck) {
	if time.Since(s.opened) >= s.interval {
		s.taken = 0
	}
	s.isOpen, s.mustClaim = true, false
	s.interval = time.Duration(max(beat.IntervalMs, 1)) * time.Millisecond
	if s.heartbeat == nil || time.Until(s.nextHeartbeat) > s.interval {
		s.scheduleHeartbeat()
	}

	s.agent.member, s.agent.hadSession = s.member.endpoint, true
	if len(s.asked) > 0 {
		s.agent.lostAt = s.asked[0].Add(time.Duration(beat.LostAfterMs) * time.Millisecond)
		s.asked = s.asked[1:]
	}
	s.agent.changed.send()

	n := s.agent.node
	n.mu.Lock()
	defer n.mu.Unlock()
	n.spread = min(s.longestPause(), connectTimeout/2)
}

// takeUpdate applies an update once all its parts are there.
func (s *session) takeUpdate(last *pb.WorkerUpdate) error {
	if len(last.AppliesTo) == 0 {
		s.parts = nil
	} else if !bytes.Equal(last.AppliesTo, s.token) {
		return errors.New("an update is missing")
	}
	s.token = last.ResultsIn
	if s.parts = append(s.parts, last); last.More {
		return nil
	}

	for _, part := range s.parts {
		s.agent.apply(part)
	}
	s.parts, s.slowness, s.hasUpdated = nil, 1, true
	s.agent.isCurrent = true
	s.agent.changed.send()
	return nil
}

// apply is called with the lock.
func (a *Agent) apply(update *pb.WorkerUpdate) {
	isComplete := len(update.AppliesTo) == 0
	if isComplete {
		clear(a.tasks)
		clear(a.objects)
	}

	for _, id := range update.Removed {
		delete(a.tasks, id)
	}
	for _, ref := range update.RemovedObjects {
		delete(a.objects, ObjectKey{ref.Kind, ref.Id})
	}
	for _, task := range update.Tasks {
		a.tasks[task.Id] = task
	}
	for _, object := range update.Objects {
		a.objects[ObjectKey{object.Ref.GetKind(), object.Ref.GetId()}] = object
	}

	items := len(update.Removed) + len(update.RemovedObjects) + len(update.Tasks) + len(update.Objects)
	a.hasNews = a.hasNews || isComplete || items > 0
}

// takeAcknowledgement forgets the statuses of a report. Whether one was stored, outdated or not for
// this node, it must not be repeated.
func (s *session) takeAcknowledgement(number uint64) {
	if s.report.GetNumber() != number {
		return
	}
	for _, status := range s.report.GetStatuses() {
		if s.agent.unacknowledged[status.Id] == status {
			delete(s.agent.unacknowledged, status.Id)
		}
	}
	s.report = nil
}

func whyEnded(why pb.SessionEndReason) error {
	switch why {
	case pb.SessionEndReason_SESSION_END_REASON_REPLACED:
		return errTaken
	case pb.SessionEndReason_SESSION_END_REASON_PROTOCOL_ERROR:
		return errMistake
	case pb.SessionEndReason_SESSION_END_REASON_RESTORED:
		return errRestored
	case pb.SessionEndReason_SESSION_END_REASON_IN_USE:
		return errInUse
	case pb.SessionEndReason_SESSION_END_REASON_CLOSED:
		return errClosed
	default:
		return fmt.Errorf("the member has ended it with %v", why)
	}
}
