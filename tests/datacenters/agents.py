"""An agent, and what its clients see."""

import dns.message
import dns.query
import dns.rcode

from clients.agent import Agent
from clients.support import request
from libraries.support import TIMEOUT_S
from programs.consul_support import Api


class RunningAgent(Api):
    def __init__(self, harness, endpoints, *flags, **options):
        self.agent = Agent(harness, endpoints, *flags, **options).start()
        super().__init__(self.agent.address("consul"), self.agent.address("dns"))

    def read(self, query):
        """Returns `DATACENTER/ID` for each result of a health query, or the status of its error."""
        response = self.call("GET", f"health/service/{query}")
        if response.status != 200:
            return response.status
        return [f"{entry['Node']['Datacenter']}/{entry['Service']['ID']}" for entry in response.json()]

    def header(self, query, name):
        return int(self.call("GET", f"health/service/{query}").headers[f"X-Consul-{name}"])

    def dig(self, name, kind="A"):
        """Returns the records for a name, or the code of its error."""
        response = dns.query.udp(dns.message.make_query(name, kind), "127.0.0.1", TIMEOUT_S, self.agent.ports["dns"])
        if response.rcode():
            return dns.rcode.to_text(response.rcode())
        return [str(record) for records in response.answer for record in records]

    def readiness(self):
        return request(self, "GET", "/readyz")
