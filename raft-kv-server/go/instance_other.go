//go:build !linux

package raftkv

import "math/rand/v2"

// instanceOf identifies the process of a worker. Without a boot ID, each process gets a new number,
// so a worker that restarts after a crash waits until its old session has timed out.
func instanceOf(string) uint64 { return rand.Uint64() }
