"""Keeps an address in a sorted set whose scores are expiry times, and prints the live addresses when they change.

Usage: redis_sorted_set.py HOST PORT SERVICE ADDRESS TTL_SECONDS
"""

import json
import signal
import sys
import threading
import time

import redis

host, port, service, address, ttl = sys.argv[1:]
client = redis.Redis(host=host, port=int(port), decode_responses=True)
key = f"services:{service}"
stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())

known = None
while not stopping.wait(0.5):
    try:
        now = time.time()
        client.zadd(key, {address: now + int(ttl)})
        client.zremrangebyscore(key, "-inf", now)
        live = sorted(client.zrangebyscore(key, now, "+inf"))
    except redis.RedisError as error:
        print("error:", error, flush=True)
        continue
    if live != known:
        known = live
        print("peers:", json.dumps(live), flush=True)

client.zrem(key, address)
