// Tests that etcd's Go client gets a large rollback as one response for each of several watches on one
// stream, with fragments and without.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	keys       = 3000
	keysPerTxn = 100
	valueBytes = 1000
)

var prefixes = []string{"app/a/", "app/b/"}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// fill writes all keys, and returns the last revision.
func fill(ctx context.Context, client *clientv3.Client, letter string) (revision int64) {
	for _, prefix := range prefixes {
		for first := 0; first < keys; first += keysPerTxn {
			var puts []clientv3.Op
			for number := first; number < first+keysPerTxn; number++ {
				puts = append(puts, clientv3.OpPut(fmt.Sprint(prefix, number), strings.Repeat(letter, valueBytes)))
			}
			revision = must(client.Txn(ctx).Then(puts...).Commit()).Header.Revision
		}
	}
	return revision
}

func main() {
	files := transport.TLSInfo{TrustedCAFile: os.Getenv("CA"), CertFile: os.Getenv("CERT"), KeyFile: os.Getenv("KEY")}
	client := must(clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Getenv("ENDPOINTS"), ","),
		TLS:       must(files.ClientConfig()),
	}))
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()

	good := fill(ctx, client, "g")
	from := clientv3.WithRev(fill(ctx, client, "b") + 1)
	var watches []clientv3.WatchChan
	for _, prefix := range prefixes {
		watches = append(watches,
			client.Watch(ctx, prefix, clientv3.WithPrefix(), from, clientv3.WithFragment()),
			client.Watch(ctx, prefix, clientv3.WithPrefix(), from, clientv3.WithPrevKV()))
	}
	log.Printf("waiting for a rollback to %d", good)

	for number, watch := range watches {
		if response := <-watch; len(response.Events) != keys {
			log.Fatalf("watch %d got %d of %d events: %v", number, len(response.Events), keys, response.Err())
		}
	}
	log.Print("each watch got all events")
}
