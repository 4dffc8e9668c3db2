"""Flask-Session: a user logs in, is recognized, and logs out."""

import sys

import redis
from flask import Flask, session
from flask_session import Session

store = redis.from_url(sys.argv[1])
app = Flask(__name__)
app.config.update(TESTING=True, SESSION_TYPE="redis", SESSION_REDIS=store)
Session(app)


@app.post("/login/<name>")
def login(name):
    session["user"] = name
    return ""


@app.get("/me")
def me():
    return session.get("user", "anonymous")


@app.post("/logout")
def logout():
    session.clear()
    return ""


browser = app.test_client()
browser.post("/login/alice")
assert browser.get("/me").text == "alice"
assert app.test_client().get("/me").text == "anonymous"
(key,) = store.keys("session:*")
assert store.ttl(key) > 0
browser.post("/logout")
assert browser.get("/me").text == "anonymous"
assert not store.exists(key)
print("ok")
