"""Python's libraries for sessions, caches, rate limits and locks, on the nodes REDIS_A and REDIS_B."""

import os
import signal
import threading
import unittest
import urllib.parse

import django.conf
import django.core.cache
import flask
import flask_session
import limits
import redis

URLS = [os.environ["REDIS_A"], os.environ["REDIS_B"]]
BACKENDS = {"django": "django.core.cache.backends.redis.RedisCache", "django_redis": "django_redis.cache.RedisCache"}

django.conf.settings.configure(
    SECRET_KEY="test",
    CACHES={
        f"{name}{n}": {"BACKEND": backend, "LOCATION": f"{url}/1"}
        for name, backend in BACKENDS.items()
        for n, url in enumerate(URLS)
    },
    SESSION_CACHE_ALIAS="django0",
)


class Libraries(unittest.TestCase):
    def setUp(self):
        self.a, self.b = (redis.Redis.from_url(url) for url in URLS)
        self.addCleanup(self.a.close)
        self.addCleanup(self.b.close)
        self.a.flushall()

    def test_redis_py_transaction(self):
        self.a.set("n", 1)

        def double(pipe):
            value = int(pipe.get("n"))
            if value == 1:
                self.b.set("n", 5)  # The first attempt must fail.
            pipe.multi()
            pipe.set("n", 2 * value)

        self.a.transaction(double, "n")
        self.assertEqual(self.b.get("n"), b"10")

    def test_redis_py_lock(self):
        with self.a.lock("job", timeout=60) as lock:
            self.assertFalse(self.b.lock("job").acquire(blocking=False))
            lock.extend(60)
            self.assertGreater(self.b.ttl("job"), 60)
            lock.reacquire()
        self.assertTrue(self.b.lock("job").acquire(blocking=False))

    def test_django_caches(self):
        for name in BACKENDS:
            with self.subTest(name):
                a, b = (django.core.cache.caches[f"{name}{n}"] for n in range(2))
                a.set_many({"n": 1, "object": {"x": [1]}}, timeout=60)
                self.assertFalse(b.add("n", 2))
                self.assertEqual(a.incr("n", 2), 3)
                self.assertEqual(b.get_many(["n", "object", "none"]), {"n": 3, "object": {"x": [1]}})
                self.assertTrue(a.touch("n", None))
                a.delete_many(["n"])
                self.assertFalse(b.has_key("n"))
                if name == "django_redis":
                    self.assertEqual(b.keys("o*"), ["object"])
                    self.assertEqual(a.delete_pattern("o*"), 1)
                a.set("last", 1)
                a.clear()
                self.assertIsNone(b.get("last"))

    def test_django_session(self):
        from django.contrib.sessions.backends.cache import SessionStore

        session = SessionStore()
        session["user"] = "ada"
        session.save()
        self.assertEqual(django.core.cache.caches["django1"].get(session.cache_key), {"user": "ada"})

    def test_redis_py_counts_once_while_the_leader_has_no_followers(self):
        def tell_followers(number):
            for pid in os.environ["FOLLOWER_PIDS"].split():
                os.kill(int(pid), number)

        # Unlike `from_url`, this constructor has a timeout and retries.
        url = urllib.parse.urlparse(os.environ["REDIS_LEADER"])
        client = self.enterContext(redis.Redis(url.hostname, url.port))
        client.set("visits", 0)

        tell_followers(signal.SIGSTOP)
        resume = threading.Timer(7, tell_followers, [signal.SIGCONT])
        resume.start()
        self.addCleanup(resume.join)
        with self.assertRaisesRegex(redis.ResponseError, "may have been applied"):
            client.incr("visits")
        resume.join()
        self.assertIn(client.get("visits"), [b"0", b"1"])

    def test_flask_session(self):
        def visit():
            flask.session["visits"] = flask.session.get("visits", 0) + 1
            return str(flask.session["visits"])

        def browser(client):
            app = flask.Flask(__name__)
            app.config.update(SESSION_TYPE="redis", SESSION_REDIS=client)
            flask_session.Session(app)
            app.add_url_rule("/", view_func=visit)
            return app.test_client()

        a, b = browser(self.a), browser(self.b)
        self.assertEqual(a.get("/").text, "1")
        b.set_cookie("session", a.get_cookie("session").value)
        self.assertEqual(b.get("/").text, "2")

    def test_limits(self):
        storages = [limits.storage.storage_from_string(url) for url in URLS]
        limit, kinds = limits.parse("2/day"), limits.strategies
        for strategy in [kinds.FixedWindowRateLimiter, kinds.SlidingWindowCounterRateLimiter]:
            with self.subTest(strategy.__name__):
                a, b = map(strategy, storages)
                self.assertEqual([it.hit(limit, "ada") for it in [a, b, a]], [True, True, False])
                self.assertEqual(b.get_window_stats(limit, "ada").remaining, 0)
                storages[0].reset()
                self.assertTrue(b.test(limit, "ada"))


unittest.main()
