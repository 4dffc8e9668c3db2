# Three replicas of the store on one Docker host. docs/store/deploying.md describes how to use them.
name: engine

x-engine: &engine
  image: engine-kv
  pull_policy: never
  init: true
  volumes:
    - data:/var/lib/engine

x-replica: &replica
  <<: *engine
  restart: unless-stopped
  depends_on:
    init:
      condition: service_completed_successfully
  healthcheck:
    test: ["CMD", "python", "-c", "import http.client as h; c = h.HTTPConnection('127.0.0.1', 7080); c.request('GET', '/ready'); r = c.getresponse(); print(r.read().decode()); exit(r.status != 200)"]
    interval: 5s
    timeout: 5s
    start_period: 5m

services:
  # At the first start, this service creates the cluster file, the keys and each replica's folder.
  init:
    <<: *engine
    entrypoint: ["sh", "-c", "test -d /var/lib/engine/store || engine kv init /var/lib/engine/store --hosts db1,db2,db3"]

  db1:
    <<: *replica
    command: ["kv", "serve", "--dir", "/var/lib/engine/store/db1", "--health", "7080"]
  db2:
    <<: *replica
    command: ["kv", "serve", "--dir", "/var/lib/engine/store/db2", "--health", "7080"]
  db3:
    <<: *replica
    command: ["kv", "serve", "--dir", "/var/lib/engine/store/db3", "--health", "7080"]

  # Runs an `engine` command against the store, as in `docker compose run --rm cli kv status`.
  cli:
    <<: *engine
    profiles: [cli]
    environment:
      ENGINE_CLUSTER: /var/lib/engine/store

volumes:
  data:
