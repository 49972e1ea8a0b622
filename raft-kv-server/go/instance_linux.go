package raftkv

import (
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"os"
	"syscall"
)

// instanceOf identifies a worker's directory, by its lock file, during the current boot of this
// machine.
//
// The lock proves that any earlier process with the same result has exited, so a worker that
// restarts after a crash regains its session at once. A copy of the directory, or of the whole disk
// on another machine, gets a different result.
func instanceOf(lockFile string) uint64 {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	var file syscall.Stat_t
	if err != nil || syscall.Stat(lockFile, &file) != nil {
		// This is safe too, but after a crash the old session has to time out first.
		return rand.Uint64()
	}

	digest := fnv.New64a()
	fmt.Fprintln(digest, boot, file.Dev, file.Ino)
	return digest.Sum64()
}
