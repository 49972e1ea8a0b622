package raftkv_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	"raft-kv.example/raftkv"
)

func ExampleConnect() {
	ctx := context.Background()
	client, err := raftkv.Connect(ctx, raftkv.Config{
		Dir:       "data/manager-1",
		Name:      "manager-1",
		Endpoints: []string{"192.0.2.1:2379"},
		Token:     os.Getenv("RAFT_KV_TOKEN"),
	})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	if _, err := client.Etcd().Put(ctx, "greeting", "hello"); err != nil {
		log.Print(err)
	}
}

func ExampleKind_Update() {
	var client *raftkv.Client // see Connect
	ctx := context.Background()

	type Service struct{ Replicas int }
	services := raftkv.Kind[Service]{Name: "service"}

	for {
		web, err := services.Get(ctx, client, "web")
		if err != nil {
			log.Fatal(err)
		}
		web.Spec.Replicas++
		if err := services.Update(ctx, client, web); !errors.Is(err, raftkv.ErrConflict) {
			fmt.Println(web.Version, err)
			return
		}
	}
}

func ExampleError() {
	_, err := raftkv.Connect(context.Background(), raftkv.Config{})
	fmt.Println(errors.Is(err, raftkv.ErrRejected))
	fmt.Println(err)
	// Output:
	// true
	// rejected: the configuration needs Dir, Name and Endpoints
}
