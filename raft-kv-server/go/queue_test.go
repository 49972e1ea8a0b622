package raftkv

import (
	"errors"
	"testing"
	"time"
)

func TestAnIDThatHasStalledIsRetriedAfterAllOthers(t *testing.T) {
	work := newQueue("service")
	defer work.ShutDown()
	for _, err := range []error{stalledError{"stalled"}, errors.New("failed")} {
		work.Add(err.Error())
		id, _ := work.Get()
		work.finish(id, Result{}, err)
	}
	for work.Len() < 2 {
		time.Sleep(10 * time.Millisecond)
	}
	work.Add("new")

	for _, expected := range []string{"failed", "new", "stalled"} {
		if id, _ := work.next(); id != expected {
			t.Errorf("got %s, not %s", id, expected)
		}
	}
}
