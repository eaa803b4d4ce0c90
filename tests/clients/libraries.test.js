// JavaScript's libraries for sessions, caches, rate limits and locks, on the nodes REDIS_A and REDIS_B.

import assert from "node:assert/strict";
import { after, beforeEach, test } from "node:test";

import KeyvRedis from "@keyv/redis";
import { RedisStore as SessionStore } from "connect-redis";
import IoRedis from "ioredis";
import Keyv from "keyv";
import { RedisStore as RateLimitStore } from "rate-limit-redis";
import { RateLimiterRedis } from "rate-limiter-flexible";
import { createClient } from "redis";
import Redlock from "redlock";

const urls = [process.env.REDIS_A, process.env.REDIS_B];
const nodeRedis = await Promise.all(urls.map((url) => createClient({ url }).connect()));
const ioRedis = urls.map((url) => new IoRedis(url));

beforeEach(() => ioRedis[0].flushall());
after(() => Promise.all([...nodeRedis, ...ioRedis].map((client) => client.quit())));

test("connect-redis", async () => {
  const [a, b] = nodeRedis.map((client) => new SessionStore({ client }));
  const session = { cookie: {}, user: "ada" };
  await a.set("id", session);
  await a.touch("id", session);
  assert.deepEqual(await b.get("id"), session);
  assert.deepEqual(await b.ids(), ["id"]);
  await a.clear();
  assert.equal(await b.length(), 0);
});

test("keyv", async (t) => {
  const [a, b] = urls.map((url) => new Keyv(new KeyvRedis(url)));
  t.after(() => Promise.all([a.disconnect(), b.disconnect()]));
  await a.set("one", { n: 1 }, 60_000);
  await a.setMany([{ key: "two", value: 2 }]);
  assert.deepEqual(await b.getMany(["one", "two"]), [{ n: 1 }, 2]);
  await a.delete("one");
  assert.equal(await b.has("one"), false);
  await a.clear();
  assert.equal(await b.get("two"), undefined);
});

test("rate-limiter-flexible", async () => {
  const options = { points: 2, duration: 60 };
  const a = new RateLimiterRedis({ ...options, storeClient: ioRedis[0] });
  const b = new RateLimiterRedis({ ...options, storeClient: nodeRedis[1], useRedisPackage: true });
  await a.consume("ada");
  assert.equal((await b.consume("ada")).remainingPoints, 0);
  await assert.rejects(a.consume("ada"), (refusal) => refusal.msBeforeNext > 0);
  assert.equal((await b.get("ada")).consumedPoints, 3);
});

test("rate-limit-redis", async () => {
  const store = (client) => new RateLimitStore({ sendCommand: (...args) => client.sendCommand(args) });
  const [a, b] = nodeRedis.map(store);
  await Promise.all([a, b].map((it) => it.init({ windowMs: 60_000 })));
  await Promise.all([a, b, a, b].map((it) => it.increment("ada")));
  await a.decrement("ada");
  assert.equal((await b.get("ada")).totalHits, 3);
});

test("redlock", async () => {
  const [a, b] = ioRedis.map((client) => new Redlock([client], { retryCount: 0 }));
  const lock = await a.lock("job", 60_000);
  await assert.rejects(b.lock("job", 60_000), { name: "LockError" });
  await (await lock.extend(60_000)).unlock();
  await b.lock("job", 60_000);
});
