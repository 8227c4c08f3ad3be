"""Every command of every adapter, with what another team's token gets. Each row concerns the red team's data.

The rows of a protocol run in order. `SESSION` stands for a session of the red team.
"""

from clients.redis.support import REGISTER_SCRIPT
from programs.eureka.client import instance
from programs.zookeeper.wire import ALL_WATCHES, CONTAINER, EPHEMERAL, OPEN_ACL, SEQUENTIAL, Zxid

DENIED = "denied"
# The command succeeds, and leaves out the red team's data.
FILTERED = "filtered"
# Any valid token may send it.
ALLOWED = "allowed"
# It needs no token.
PUBLIC = "public"
# The red team's token isn't enough either.
NEEDS_NAMESPACE = "needs a grant on the namespace"

SERVICE = {"Name": "red-web", "Port": 80, "Check": {"TTL": "1h"}}
EXTERNAL = {"Node": "red-node", "Address": "10.0.0.9", "Service": {"Service": "red-external"}}

CONSUL = [
    (PUBLIC, "GET", "/readyz"),
    (PUBLIC, "GET", "/metrics"),
    (ALLOWED, "GET", "/"),
    (PUBLIC, "GET", "status/leader"),
    (PUBLIC, "GET", "status/peers"),
    (ALLOWED, "GET", "agent/self"),
    (ALLOWED, "GET", "agent/metrics"),
    (ALLOWED, "GET", "agent/members"),
    (PUBLIC, "GET", "catalog/datacenters"),
    (ALLOWED, "GET", "catalog/connect/red-web"),
    (ALLOWED, "GET", "health/connect/red-web"),
    (ALLOWED, "GET", "health/ingress/red-web"),
    (FILTERED, "GET", "health/service/red-web"),
    (FILTERED, "GET", "health/service/red-web?dc=any"),
    (FILTERED, "GET", "health/checks/red-web"),
    (FILTERED, "GET", "health/node/host1"),
    (FILTERED, "GET", "health/state/any"),
    (FILTERED, "GET", "catalog/service/red-web"),
    (FILTERED, "GET", "catalog/services"),
    (FILTERED, "GET", "catalog/nodes"),
    (FILTERED, "GET", "catalog/node/host1"),
    (FILTERED, "GET", "catalog/node-services/red-node"),
    (FILTERED, "GET", "agent/services"),
    (FILTERED, "GET", "agent/checks"),
    (DENIED, "PUT", "agent/service/register", {"Name": "red-new"}),
    (DENIED, "PUT", "agent/check/register", {"Name": "extra", "ServiceID": "red-web", "TTL": "1h"}),
    (DENIED, "PUT", "agent/check/deregister/service:red-old"),
    (DENIED, "PUT", "agent/check/fail/service:red-web"),
    (DENIED, "PUT", "agent/check/warn/service:red-web"),
    (DENIED, "PUT", "agent/check/pass/service:red-web"),
    (DENIED, "PUT", "agent/check/update/service:red-web", {"Status": "passing"}),
    (DENIED, "GET", "agent/service/red-web"),
    (DENIED, "GET", "agent/health/service/id/red-old"),
    (DENIED, "GET", "agent/health/service/name/red-old"),
    (DENIED, "PUT", "agent/service/maintenance/red-web?enable=true"),
    (DENIED, "PUT", "agent/service/deregister/red-web"),
    (NEEDS_NAMESPACE, "PUT", "agent/maintenance?enable=false"),
    (NEEDS_NAMESPACE, "PUT", "agent/reload"),
    (NEEDS_NAMESPACE, "PUT", "agent/force-leave/red-node"),
    (DENIED, "PUT", "catalog/register", {**EXTERNAL, "Service": {"Service": "red-other"}}),
    (DENIED, "PUT", "catalog/deregister", {"Node": "red-node", "ServiceID": "red-external"}),
    (DENIED, "GET", "kv/red/lock"),
    (FILTERED, "GET", "kv/?keys"),
    (DENIED, "PUT", "kv/red/new", "value"),
    (DENIED, "PUT", "kv/red/lock", "a plain write keeps the lock"),
    (DENIED, "PUT", "kv/red/second?acquire=SESSION"),
    (DENIED, "PUT", "kv/red/lock?release=SESSION"),
    (DENIED, "PUT", "txn", [{"KV": {"Verb": "lock", "Key": "red/lock", "Session": "SESSION"}}]),
    (FILTERED, "PUT", "txn", [{"KV": {"Verb": "get-tree", "Key": "red/"}}]),
    (DENIED, "DELETE", "kv/red/lock"),
    (ALLOWED, "PUT", "session/create"),
    (FILTERED, "GET", "session/list"),
    (FILTERED, "GET", "session/node/host1"),
    (FILTERED, "GET", "session/info/SESSION"),
    (DENIED, "PUT", "session/renew/SESSION"),
    (DENIED, "PUT", "session/destroy/SESSION"),
]

EUREKA = [
    (PUBLIC, "GET", "/readyz"),
    (PUBLIC, "GET", "/actuator/health"),
    (PUBLIC, "GET", "/metrics"),
    (NEEDS_NAMESPACE, "GET", "apps"),
    (NEEDS_NAMESPACE, "GET", "v2/apps/delta"),
    (DENIED, "GET", "apps/RED-API"),
    (DENIED, "HEAD", "apps/RED-API"),
    (DENIED, "GET", "apps/RED-API/a"),
    (FILTERED, "GET", "instances/a"),
    (FILTERED, "GET", "vips/red-api"),
    (FILTERED, "GET", "svips/red-api"),
    (DENIED, "POST", "apps/RED-API", {"instance": instance("red-api", "b")}),
    (DENIED, "PUT", "apps/RED-API/a"),
    (DENIED, "PUT", "apps/RED-API/a/metadata?key=value"),
    (DENIED, "PUT", "apps/RED-API/a/status?value=DOWN"),
    (DENIED, "DELETE", "apps/RED-API/a/status?value=UP"),
    (DENIED, "DELETE", "apps/RED-API/a"),
]

OLD, NEW, VALUE = "10.0.0.1:80", "10.0.0.2:80", '{"host": "10.0.0.2", "port": 80}'
HASH, SET, SORTED, STRING = "service:red-db", "members:red-db", "services:red-db", f"service:red-text:{NEW}"

# Each row runs on a new connection, after `AUTH`. A row with several commands counts by its last.
REDIS = [
    *[(PUBLIC, [name]) for name in ("quit", "reset")],
    *[(ALLOWED, [name]) for name in ("hello", "ping", "command", "info", "multi", "unsubscribe", "punsubscribe")],
    *[(ALLOWED, [name]) for name in ("role", "time", "dbsize")],
    *[(ALLOWED, [name, "0"]) for name in ("echo", "select", "psubscribe")],
    (ALLOWED, ["client", "setname", "a"]),
    (ALLOWED, ["script", "exists", "0"]),
    (ALLOWED, ["multi"], ["discard"]),
    (FILTERED, ["keys", "*"]),
    (FILTERED, ["scan", "0"]),
    *[(DENIED, [name, HASH]) for name in ("hgetall", "hkeys", "hvals", "hlen", "exists", "type", "ttl", "pttl")],
    *[(DENIED, [name, HASH, OLD]) for name in ("hget", "hmget", "hexists")],
    *[(DENIED, [name, SET]) for name in ("smembers", "scard", "srandmember")],
    *[(DENIED, [name, key, "0"]) for name, key in (("hscan", HASH), ("sscan", SET), ("zscan", SORTED))],
    *[(DENIED, [name, SORTED, "0", "1"]) for name in ("zcount", "zrange", "zrevrange")],
    *[(DENIED, [name, SORTED, "0", "1"]) for name in ("zrangebyscore", "zrevrangebyscore", "zremrangebyscore")],
    (DENIED, ["sismember", SET, OLD]),
    (DENIED, ["zcard", SORTED]),
    (DENIED, ["zscore", SORTED, OLD]),
    *[(DENIED, [name, HASH, NEW, VALUE]) for name in ("hset", "hmset")],
    *[(DENIED, [name, HASH, "60000"]) for name in ("expire", "pexpire")],
    (DENIED, ["multi"], ["hset", HASH, NEW, VALUE], ["exec"]),
    (DENIED, ["evalsha", REGISTER_SCRIPT, "1", HASH, NEW, VALUE, "600"]),
    (DENIED, ["eval", "return 1", "1", HASH]),
    (DENIED, ["sadd", SET, NEW]),
    (DENIED, ["zadd", SORTED, "NOW", NEW]),
    *[(DENIED, [name, STRING, VALUE]) for name in ("set", "setnx")],
    *[(DENIED, [name, STRING, "60000", VALUE]) for name in ("setex", "psetex")],
    *[(DENIED, [name, STRING]) for name in ("get", "mget")],
    *[(DENIED, [name, key, OLD]) for name, key in (("hdel", HASH), ("srem", SET), ("zrem", SORTED))],
    *[(DENIED, [name, HASH]) for name in ("del", "unlink")],
    *[(DENIED, ["subscribe", channel]) for channel in ("service:register:red-db", "red-news")],
    *[(DENIED, ["publish", channel, "text"]) for channel in ("service:register:red-db", "red-news")],
]

NODE, INSTANCE = "/red/node", f"/services/red-tree/{OLD}"

# These rows share one session, after `auth`.
ZOOKEEPER = [
    (PUBLIC, "ping"),
    (ALLOWED, "sync", "/"),
    (ALLOWED, "whoAmI"),
    (ALLOWED, "exists", "/services", False),
    *[(FILTERED, name, path, False) for name in ("getChildren", "getChildren2") for path in ("/", "/services")],
    *[(DENIED, name, path, True) for name in ("exists", "getData", "getChildren") for path in (NODE, INSTANCE)],
    *[(DENIED, name, NODE) for name in ("getACL", "getAllChildrenNumber")],
    (DENIED, "getChildren2", "/services/red-tree", False),
    (DENIED, "multiRead", ("getData", NODE, False)),
    (DENIED, "addWatch", NODE, 0),
    *[(DENIED, name, NODE, ALL_WATCHES) for name in ("checkWatches", "removeWatches")],
    (DENIED, "setWatches", Zxid(0), [NODE], [], []),
    (DENIED, "setWatches2", Zxid(0), [], [], [], [NODE], []),
    (DENIED, "create", "/red/job-", b"", OPEN_ACL, SEQUENTIAL),
    (DENIED, "create", f"/services/red-tree/{NEW}", VALUE, OPEN_ACL, EPHEMERAL),
    (DENIED, "create", "/services/red-empty", b"", OPEN_ACL, 0),
    (DENIED, "create2", "/red/held", b"", OPEN_ACL, EPHEMERAL),
    (DENIED, "createContainer", "/red/locks", b"", OPEN_ACL, CONTAINER),
    (DENIED, "createTTL", "/red/timed", b"", OPEN_ACL, 5, Zxid(1_000)),
    (FILTERED, "getEphemerals", "/"),
    (DENIED, "setData", NODE, b"new", -1),
    (DENIED, "setData", f"/services/red-tree/{NEW}", VALUE, -1),
    (DENIED, "setACL", NODE, OPEN_ACL, -1),
    (DENIED, "multi", ("check", NODE, -1)),
    (DENIED, "multi", ("setData", NODE, b"newer", -1)),
    *[(DENIED, "delete", path, -1) for path in (NODE, INSTANCE)],
    (PUBLIC, "close"),
]
