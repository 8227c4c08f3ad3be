"""Sends the requests of Spring Cloud Netflix's RestClientEurekaHttpClient, and applies deltas like DiscoveryClient."""

import gzip
import json
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import quote

from clients.agent import Agent

JSON = {"Content-Type": "application/json", "Accept": "application/json", "Accept-Encoding": "gzip"}
DIRTY_MS = 1_700_000_000_000


def start_agent(harness, cluster, *flags, name="host1"):
    agent = Agent(harness, cluster.endpoints, *flags, name=name, eureka=True).start()
    return agent, Client(agent.address("eureka"))


def instance(app, instance_id="a", duration_s=900, **fields):
    """Returns the registration of a Spring Boot application."""
    timestamps = ("registrationTimestamp", "lastRenewalTimestamp", "evictionTimestamp", "serviceUpTimestamp")
    return {
        "instanceId": instance_id,
        "app": app.upper(),
        "appGroupName": None,
        "ipAddr": "127.0.0.1",
        "sid": "na",
        "homePageUrl": "http://localhost:8080/",
        "statusPageUrl": "http://localhost:8080/actuator/info",
        "healthCheckUrl": "http://localhost:8080/actuator/health",
        "secureHealthCheckUrl": None,
        "vipAddress": app,
        "secureVipAddress": app,
        "countryId": 1,
        "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
        "hostName": "localhost",
        "status": "UP",
        "overriddenStatus": "UNKNOWN",
        "leaseInfo": {"renewalIntervalInSecs": 1, "durationInSecs": duration_s, **dict.fromkeys(timestamps, 0)},
        "isCoordinatingDiscoveryServer": False,
        "lastUpdatedTimestamp": DIRTY_MS,
        "lastDirtyTimestamp": DIRTY_MS,
        "actionType": None,
        "asgName": None,
        "port": {"$": 8080, "@enabled": "true"},
        "securePort": {"$": 443, "@enabled": "false"},
        "metadata": {"management.port": "8080"},
        **fields,
    }


def path_of(info):
    return f"apps/{quote(info['app'], safe='')}/{quote(info['instanceId'], safe=':')}"


def by_name(applications):
    return {(app["name"], it["instanceId"]): it for app in applications["application"] for it in app["instance"]}


def registered_fields(info):
    """Leaves out what the server sets, and hides that it returns some numbers and booleans as text."""
    fields = {name: value for name, value in info.items() if value is not None}
    fields |= {name: str(info[name]).lower() for name in ("lastDirtyTimestamp", "isCoordinatingDiscoveryServer")}
    lease = {name: value for name, value in info["leaseInfo"].items() if name.endswith("InSecs")}
    return fields | {"leaseInfo": lease, "lastUpdatedTimestamp": None, "actionType": None}


class Client:
    def __init__(self, address):
        self.address = address
        self.url = f"http://{address}/eureka"
        self.last_encoding = None

    def call(self, method, path, body=None, headers=JSON):
        """Returns the status and the text of the response."""
        with closing(HTTPConnection(self.address, timeout=60)) as connection:
            connection.request(method, path if path[0] == "/" else f"/eureka/{path}", body and body.encode(), headers)
            response = connection.getresponse()
            data, self.last_encoding = response.read(), response.getheader("Content-Encoding")
            return response.status, (gzip.decompress(data) if response.getheader("Content-Encoding") else data).decode()

    def get(self, path):
        """Returns the content of the root element, or None for a 404."""
        status, text = self.call("GET", path)
        if (status, text) == (404, ""):
            return None
        assert status == 200, text
        (content,) = json.loads(text).values()
        return content

    def write(self, method, path):
        assert self.call(method, path) == (200, "")

    def try_register(self, info):
        return self.call("POST", f"apps/{quote(info['app'], safe='')}", json.dumps({"instance": info}))

    def register(self, info):
        """Returns the path of the instance."""
        assert self.try_register(info) == (204, "")
        return path_of(info)

    def heartbeat(self, path, dirty_ms=DIRTY_MS):
        status, text = self.call("PUT", f"{path}?status=UP&lastDirtyTimestamp={dirty_ms}")
        assert not text or status >= 500
        return status

    def status(self, path):
        return (self.get(path) or {}).get("status")

    def instances(self, path="apps/"):
        return by_name(self.get(path))

    def apply_delta(self, copy):
        """Updates the result of `instances`. Returns False if the hash code asks for a full read."""
        delta = self.get("apps/delta")
        for name, info in by_name(delta).items():
            copy[name] = info
            if info["actionType"] == "DELETED":
                del copy[name]
        counts = Counter(info["status"] for info in copy.values())
        return delta["apps__hashcode"] == "".join(f"{status}_{counts[status]}_" for status in sorted(counts))
