// connect-redis and express-session: a user logs in, is recognized, and logs out.
const assert = require("node:assert/strict");
const {once} = require("node:events");
// It exports only to `import`, which ignores NODE_PATH.
const {RedisStore} = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
const express = require("express");
const session = require("express-session");
const {createClient} = require("redis");

async function main(url) {
  const client = await createClient({url}).connect();
  const store = new RedisStore({client});
  const app = express();
  app.use(session({store, secret: "x", resave: false, saveUninitialized: false}));
  app.get("/login/:name", (request, response) => {
    request.session.user = request.params.name;
    response.send("welcome");
  });
  app.get("/me", (request, response) => response.send(request.session.user ?? "anonymous"));
  app.get("/logout", (request, response) => request.session.destroy(() => response.send("bye")));
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");

  async function visit(path, cookie = "") {
    const headers = {cookie, connection: "close"};
    const response = await fetch(`http://127.0.0.1:${server.address().port}${path}`, {headers});
    return {text: await response.text(), cookie: response.headers.get("set-cookie")?.split(";")[0]};
  }

  const alice = (await visit("/login/alice")).cookie;
  const bob = (await visit("/login/bob")).cookie;
  assert.equal((await visit("/me", alice)).text, "alice");
  assert.deepEqual((await store.all()).map(({user}) => user).sort(), ["alice", "bob"]);
  await visit("/logout", alice);
  assert.equal((await visit("/me", alice)).text, "anonymous");
  assert.equal(await store.length(), 1);
  await store.clear();
  assert.equal((await visit("/me", bob)).text, "anonymous");
  server.close();
  await client.close();
  console.log("ok");
}

main(process.argv[2]);
