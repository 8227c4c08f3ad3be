"""Keeps an address in its service's hash, and prints all addresses whenever a message announces a change.

Usage: redis_hash.py HOST PORT SERVICE ADDRESS TTL_SECONDS
"""

import json
import signal
import sys
import threading
import time

import redis

host, port, service, address, ttl = sys.argv[1:]
client = redis.Redis(host=host, port=int(port), decode_responses=True)
key = f"service:{service}"
own_host, own_port = address.split(":")
value = json.dumps({"host": own_host, "port": int(own_port), "timestamp": time.time()})
stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())


def keep_alive():
    while not stopping.wait(0.5):
        try:
            client.expire(key, int(ttl))
        except redis.RedisError as error:
            print("error:", error, flush=True)


client.hset(key, address, value)
client.expire(key, int(ttl))
client.publish(f"service:register:{service}", value)
threading.Thread(target=keep_alive, daemon=True).start()

subscription = client.pubsub()
subscription.subscribe(f"service:register:{service}", f"service:deregister:{service}")
while not stopping.is_set():
    try:
        # Also reload when a subscription is confirmed, because messages may have been lost while unsubscribed.
        if subscription.get_message(timeout=0.2):
            peers = [json.loads(text) for text in client.hgetall(key).values()]
            print("peers:", json.dumps(sorted(f"{peer['host']}:{peer['port']}" for peer in peers)), flush=True)
    except redis.RedisError as error:
        print("error:", error, flush=True)
        stopping.wait(0.5)
        subscription.connection.disconnect()

client.hdel(key, address)
client.publish(f"service:deregister:{service}", value)
