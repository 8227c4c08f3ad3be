"""`roster import --follow --copy-back` with a real etcd, Consul and ZooKeeper, and a second Roster as Eureka."""

import shutil
import signal
import urllib.request
from contextlib import ExitStack

import pytest

from programs.consul_support import Backend, eventually
from programs.importing import TIMEOUT_S, Import, repeating, until

from .registries import SYSTEMS, Switch, path_of, value_of

pytestmark = pytest.mark.full

RING = {"a": "b", "b": "c", "c": "a"}


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def switch(harness, system, stack):
    return Switch(harness, system, stack)


def settle(switch, service, *ports):
    eventually(lambda: switch.both(service), (sorted(ports), sorted(ports)), TIMEOUT_S)


class Program:
    """The only instance of a service. It looks the next one up before each call, and a failed call fails the test."""

    def __init__(self, registry, name, stack):
        self.registry, self.name, self.calls = registry, name, 0
        self.serving, self.calling = stack.enter_context(ExitStack()), stack.enter_context(ExitStack())
        self.port = self.serving.enter_context(Backend()).server_port
        registry.register(name, self.port)

    def call(self):
        ports = self.registry.ports(RING[self.name])
        assert ports, f"{self.name} finds no instance of {RING[self.name]}"
        with urllib.request.urlopen(f"http://127.0.0.1:{ports[self.calls % len(ports)]}/", timeout=TIMEOUT_S):
            self.calls += 1

    def start_calls(self):
        self.calling.enter_context(repeating(self.call, 0.02))


def wait_for_calls(programs):
    goals = {program: program.calls + 10 for program in programs.values()}
    until("all programs make calls", lambda: all(program.calls >= goal for program, goal in goals.items()))


def move_ring(switch, programs, registry, stack):
    for name, old in list(programs.items()):
        new = programs[name] = Program(registry, name, stack)
        new.start_calls()
        settle(switch, name, old.port, new.port)
        old.registry.deregister(name, old.port)
        settle(switch, name, new.port)
        wait_for_calls(programs)
        old.calling.close()
        old.serving.close()
        if name == "b":
            switch.job.process.kill()
            wait_for_calls(programs)
            switch.job.follow()


@pytest.mark.parametrize("system", SYSTEMS)
def test_ring_moves_there_and_back_without_a_failed_call(switch, stack):
    programs = {name: Program(switch.source, name, stack) for name in RING}
    switch.job.follow().wait_for("caught up")
    for program in programs.values():
        program.start_calls()
    for registry in switch.roster, switch.source, switch.roster:
        move_ring(switch, programs, registry, stack)
    switch.job.finish()
    assert [switch.source.ports(name) for name in RING] == [[], [], []]
    for process in switch.source_processes:
        process.kill()
    wait_for_calls(programs)
    for program in programs.values():
        program.calling.close()


@pytest.mark.parametrize("system", SYSTEMS)
def test_instance_keeps_its_id_there_and_back(switch):
    switch.source.register("web", 81)
    switch.job.follow()
    for old, new in [(switch.source, switch.roster), (switch.roster, switch.source)] * 2:
        settle(switch, "web", 81)
        old.deregister("web", 81)
        settle(switch, "web")
        new.register("web", 81)
    settle(switch, "web", 81)
    switch.roster.register("web", 81)
    switch.source.deregister("web", 81)
    settle(switch, "web", 81)
    switch.job.wait_for("copied back: 1").finish()
    assert switch.both("web") == ([], [81])


@pytest.mark.parametrize("system", SYSTEMS)
def test_copies_survive_restarts_and_never_loop(harness, switch, system):
    switch.source.register("old", 80)
    for port in 81, 82, 83:
        switch.roster.register("web", port)
    switch.job.follow().process.signal(signal.SIGTERM)
    assert switch.job.process.wait(TIMEOUT_S) == 0
    switch.roster.deregister("web", 81)
    assert "still lists copies" in str(
        Import(harness, switch.cluster, system, switch.address).run("--overwrite")["warnings"]
    )
    assert switch.both("web") == ([81, 82, 83], [82, 83])

    shutil.rmtree(switch.job.state_dir)
    switch.job.command.append("--overwrite")
    switch.job.follow()
    assert (switch.both("web"), switch.both("old")) == (([82, 83], [82, 83]), ([80], [80]))
    switch.cluster.cli("drain", "web/" + {"consul": "web-82:host1", "eureka": "at-82"}.get(system, "127.0.0.1:82"))
    eventually(lambda: switch.source.ports("web"), [83])
    switch.source.deregister("old", 80)
    settle(switch, "old")
    switch.job.process.signal(signal.SIGTERM)
    assert (switch.job.process.wait(TIMEOUT_S), switch.source.ports("web")) == (0, [])


@pytest.mark.parametrize("system", ["etcd", "zookeeper"])
def test_copy_follows_updates_but_yields_to_a_program(switch, system):
    def write(registry, owner):
        value = value_of(81, owner=owner)
        return registry.client.put(path, value) if system == "etcd" else registry.client.set(path, value.encode())

    def read():
        found = switch.source.client.get(path)
        return (found.value if system == "etcd" else found[0]).decode()

    path = path_of("web", 81)
    switch.roster.register("web", 81)
    switch.job.follow()
    write(switch.roster, "moved")
    until("the copy is updated", lambda: "moved" in read())
    write(switch.source, "program")
    write(switch.roster, "again")
    switch.roster.register("marker", 82)
    settle(switch, "marker", 82)
    switch.job.process.signal(signal.SIGINT)
    switch.job.process.wait(TIMEOUT_S)
    assert (read(), switch.source.ports("marker")) == (value_of(81, owner="program"), [])


@pytest.mark.parametrize("system", ["etcd"])
def test_lease_that_moves_is_copied_back_and_a_dead_one_is_not(switch):
    etcd, roster = switch.source.client, switch.roster.client
    switch.job.follow()
    moved, dead, start = etcd.grant(6), etcd.grant(6), etcd.revision()
    etcd.put(path_of("web", 81), value_of(81), moved)
    etcd.put(path_of("web", 82), value_of(82), dead)
    settle(switch, "web", 81, 82)
    with repeating(lambda: roster.renew(moved), 1):
        settle(switch, "web", 81)
        switch.job.process.kill()
        switch.job.follow()
        etcd.put(path_of("web", 83), value_of(83))
        events = etcd.events("/services/", start + 1, path_of("web", 83))
    kinds = [[kind for kind, key, _ in events if key == path_of("web", port)] for port in (81, 82)]
    assert kinds == [[0, 1, 0, 0], [0, 1]]


@pytest.mark.parametrize("system", ["etcd"])
def test_flag_that_could_do_nothing_is_an_error(switch):
    assert "--follow" in switch.job.error(code=2)
    assert "etcd mount" in switch.job.error("--follow", "--prefix", "config/", code=2)


@pytest.mark.parametrize("system", ["etcd"])
def test_instance_without_a_lease_moves(switch):
    switch.source.client.put(path_of("web", 81), value_of(81))
    switch.job.follow()
    switch.roster.client.put(path_of("web", 81), value_of(81, moved=True))
    switch.source.client.delete(path_of("web", 81))
    settle(switch, "web", 81)


@pytest.mark.parametrize("system", ["etcd"])
def test_lost_journal_causes_no_loop(switch):
    switch.source.register("web", 81)
    switch.job.follow().process.kill()
    shutil.rmtree(switch.job.state_dir)
    switch.job.follow()
    switch.source.deregister("web", 81)
    settle(switch, "web")


@pytest.mark.parametrize("system", ["consul", "eureka"])
def test_restart_does_not_revive_what_a_program_has_left_behind(switch):
    switch.source.register("web", 81)
    switch.job.follow()
    settle(switch, "web", 81)
    switch.roster.register("web", 81)
    switch.job.wait_for("caught up; copied back: 1")
    switch.roster.deregister("web", 81)
    switch.job.process.kill()
    switch.job.follow()
    assert switch.roster.ports("web") == []
