// keyv and @keyv/redis: values in a namespace, an iterator, 5,000 keys at once, and `clear()`.
const assert = require("node:assert/strict");
const {createKeyv} = require("@keyv/redis");

async function main(url) {
  const [users, pages] = ["users", "pages"].map((namespace) =>
    createKeyv(url, {namespace, throwOnErrors: true}),
  );
  await users.set("alice", {age: 30}, 3_600_000);
  await users.setMany([{key: "bob", value: 1}, {key: "carol", value: 2}]);
  await pages.set("home", "hello");
  assert.deepEqual(await users.get(["alice", "bob", "dave"]), [{age: 30}, 1, undefined]);
  assert.ok(await users.delete("bob"));
  const names = [];
  for await (const [name] of users.iterator()) names.push(name);
  assert.deepEqual(names.sort(), ["alice", "carol"]);
  const keys = Array.from({length: 5000}, (_, number) => `user${number}`);
  await users.setMany(keys.map((key) => ({key, value: key, ttl: 3_600_000})));
  assert.deepEqual(await users.get(keys), keys);
  assert.ok(await users.deleteMany(keys));
  assert.ok(!(await users.hasMany(keys)).includes(true));
  await users.clear();
  assert.equal(await users.has("alice"), false);
  assert.equal(await pages.get("home"), "hello");
  await Promise.all([users.disconnect(), pages.disconnect()]);
  console.log("ok");
}

main(process.argv[2]);
