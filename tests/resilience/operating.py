"""What an operator does to a node, and sees of it."""

import shutil
import time
import urllib.error
from pathlib import Path

import grpc

from prove.checks import CheckFailed, http_get, poll
from prove.client import list_all, new_instance, parse_error, register
from prove.cluster import run_cli
from prove.stubs import pb

# Far longer than anything takes, even on a busy machine.
TIMEOUT_S = 60


def wait(description, probe):
    """Polls until `probe` returns a true value, and treats a failed call like a false one."""

    def attempt():
        try:
            return probe()
        except grpc.RpcError as error:
            raise CheckFailed(str(parse_error(error))) from None

    return poll(description, attempt, TIMEOUT_S, 0.1)


def assert_unchanged(probe, seconds):
    """Asserts that `probe` keeps returning its first value."""
    first, deadline = probe(), time.monotonic() + seconds

    def has_lasted():
        assert probe() == first
        return time.monotonic() > deadline

    poll("the time has passed", has_lasted, seconds + TIMEOUT_S, 0.2)


def slow_down_syncs(servers, milliseconds):
    for server in servers:
        Path(server.env["SLOW_SYNC_FILE"]).write_text(str(milliseconds))


def wipe(*servers):
    for server in servers:
        server.kill()
    for server in servers:
        shutil.rmtree(server.data_dir)


def write(server, name, **lease):
    """Waits until the node accepts the registration of web/NAME."""
    lease = lease or {"permanent": True}
    wait(f"{server.name} accepts a write", lambda: register(server.node, new_instance("web", name), **lease))


def instances(server):
    return sorted(key[-1] for key in list_all(server.node)[1])


def members(server):
    """Returns the name, id and role of each member in the node's own log."""
    listed = server.node.cluster.ListMembers(pb.ListMembersRequest(local=True)).members
    return sorted((member.name, member.member_id, pb.Member.Role.Name(member.role)) for member in listed)


def roles(server):
    return [(name, role) for name, _, role in members(server)]


def alarms(server):
    return {(alarm.kind, alarm.member) for alarm in server.node.status().alarms}


def wait_for_alarm(server, kind, member):
    wait(f"{server.name} raises {kind}", lambda: (kind, member.name) in alarms(server))


def readiness(server, query=""):
    """Returns the HTTP status of /readyz, or None if the node doesn't respond."""
    try:
        with http_get(f"http://{server.client_address}/readyz{query}") as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return None


def wait_until_voter(server):
    def votes():
        assert server.alive, server.output()[-300:]
        return readiness(server, "?voter") == 200

    wait(f"{server.name} votes", votes)


def cli(servers, command):
    endpoints = ",".join(server.client_address for server in servers)
    return run_cli(servers[0].cluster.binary, endpoints, *command.split(), timeout_s=2 * TIMEOUT_S)
