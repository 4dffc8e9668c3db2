// etcd's client in the benchmark of slow links: `links ENDPOINT,…`. See links_client.py.
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const (
	timeout      = 10 * time.Second // that of engine's client
	shortTimeout = 500 * time.Millisecond
)

type commands struct {
	client                    *clientv3.Client
	requests, failed, unknown int
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func (c *commands) attempt(limit time.Duration, op clientv3.Op) bool {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	_, err := c.client.Do(ctx, op)
	c.requests++
	if err != nil {
		c.failed++
		if op.IsPut() {
			c.unknown++
		}
	}
	return err == nil
}

// insist makes `count` requests, `atOnce` at a time, and repeats each until it succeeds.
func (c *commands) insist(count, atOnce int, limit time.Duration, op func(int) clientv3.Op) {
	var all sync.WaitGroup
	for first := 0; first < atOnce; first++ {
		all.Add(1)
		go func(number int) {
			defer all.Done()
			for own := (commands{client: c.client}); number < count; {
				if own.attempt(limit, op(number)) {
					number += atOnce
				}
			}
		}(first)
	}
	all.Wait()
}

func key(number int) string { return fmt.Sprintf("key/%06d", number) }

func put(number, size int) clientv3.Op {
	value := make([]byte, size)
	rand.Read(value)
	return clientv3.OpPut(key(number), string(value))
}

func (c *commands) run(name string, count, size int) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	switch name {
	case "write":
		c.insist(count, 200, shortTimeout, func(int) clientv3.Op { return clientv3.OpPut("small", "value") })
	case "fill":
		c.insist(count, 8, timeout, func(number int) clientv3.Op { return put(number, size) })
	case "put":
		for number := 0; number < count; number++ {
			c.attempt(timeout, put(number, size))
		}
	case "get":
		for number := 0; number < count; number++ {
			c.attempt(timeout, clientv3.OpGet(key(number)))
		}
	case "scan":
		c.attempt(time.Hour, clientv3.OpGet("key/", clientv3.WithPrefix()))
	case "watch":
		c.requests++
		responses := c.client.Watch(ctx, "key/", clientv3.WithPrefix(), clientv3.WithRev(2))
		for count > 0 {
			response := <-responses
			must(response.Err())
			count -= len(response.Events)
		}
	case "backup":
		c.requests++
		stream, err := c.client.Snapshot(ctx)
		must(err)
		file, err := os.Create("backup")
		must(err)
		_, err = io.Copy(file, stream)
		must(err)
		must(file.Sync())
	default:
		log.Fatalf("there is no command %s", name)
	}
}

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")})
	must(err)
	for {
		var name string
		var count, size int
		if _, err := fmt.Scanln(&name, &count, &size); err != nil {
			return
		}
		c := commands{client: client}
		c.run(name, count, size)
		fmt.Println(c.requests, c.failed, c.unknown)
	}
}
