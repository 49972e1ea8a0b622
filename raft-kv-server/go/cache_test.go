package raftkv

import "testing"

func TestAnOwnWriteOutlastsOlderMessagesOfTheWatch(t *testing.T) {
	tasks := newTable(func(_, _ *Task) {})
	at := func(version int64) map[string]*Task { return map[string]*Task{"t": {Version: version}} }
	expect := func(version int64) {
		t.Helper()
		if found := tasks.items["t"].GetVersion(); found != version {
			t.Errorf("the version is %d, not %d", found, version)
		}
	}

	tasks.wrote("t", &Task{Version: 5}, 5)
	tasks.watched(4, at(4))
	expect(5)

	tasks.wrote("t", nil, 7)
	tasks.watched(5, at(5))
	expect(0)

	// The watch can also be ahead of the response.
	tasks.watched(9, at(9))
	tasks.wrote("t", &Task{Version: 8}, 8)
	expect(9)
}
