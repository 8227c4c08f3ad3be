"""Runs py-consul's own tests for services, keys and sessions, from the archive that scripts/setup downloads."""

from __future__ import annotations

import asyncio
import inspect
import os
import tarfile
from contextlib import closing, redirect_stdout
from pathlib import Path
from types import SimpleNamespace

import consul
import pytest

from prove.checks import assert_equal, check, require

from .support import api, own_agent

MIN_PASSED = 35
# The tests that fail, by reason. All others must pass.
EXPECTED_FAILURES = {
    "there is no service mesh": [
        "agent_service_connect",
        "agent_service_register_kind_proxy_locality",
        "catalog_gateway_services",
    ],
    "there are no ACLs": ["agent_token_set"],
    "operators don't manage the agent's process through the API": ["agent_leave", "agent_reload"],
}


class Plugin:
    """Replaces py-consul's fixtures, which start Consul in Docker, and collects the results."""

    def __init__(self, harness, cluster):
        self.harness, self.cluster = harness, cluster
        self.results: dict[str, bool] = {}

    @pytest.fixture
    def consul_instance(self, monkeypatch):
        """Yields a new agent of an empty registry."""
        with own_agent(self.harness, self.cluster, "--enable-script-checks", "--keys") as agent:
            port, http_check = agent.ports["consul"], consul.Check.http

            # Some tests make the agent probe itself, at its port inside the container.
            def with_actual_port(url, *arguments, **options):
                return http_check(url.replace(":8500", f":{port}"), *arguments, **options)

            monkeypatch.setattr(consul.Check, "http", with_actual_port)
            # The asynchronous tests assume that two requests take less than 20 ms.
            monkeypatch.setattr(asyncio, "sleep", lambda delay, sleep=asyncio.sleep: sleep(delay and max(delay, 1)))
            monkeypatch.setenv("no_proxy", "*")
            yield SimpleNamespace(port=port, version=consul.Consul(port=port).agent.self()["Config"]["Version"])
            client = consul.Consul(port=port)
            for session in client.session.list()[1]:
                client.session.destroy(session["ID"])
            client.kv.delete("", recurse=True)
        for instance in api(self.cluster, "GET", "instances")["instances"]:
            api(self.cluster, "DELETE", "services/{service}/{id}".format(**instance["key"]))

    @pytest.fixture
    def consul_port(self, consul_instance):
        return consul_instance.port, consul_instance.version

    @pytest.fixture
    def consul_obj(self, consul_instance):
        return consul.Consul(port=consul_instance.port), consul_instance.version

    @pytest.fixture
    def acl_consul(self, consul_instance):
        return consul.Consul(port=consul_instance.port), "token", consul_instance.version

    def pytest_runtest_logreport(self, report):
        name = report.nodeid.rpartition("::test_")[2]
        self.results[name] = self.results.get(name, True) and report.passed


class AsyncioPlugin:
    """Runs asynchronous tests and fixtures on one event loop."""

    def __init__(self):
        self.loop = asyncio.new_event_loop()

    @pytest.hookimpl(tryfirst=True)
    def pytest_fixture_setup(self, fixturedef):
        def run(**arguments):
            steps = fixture(**arguments)
            yield self.loop.run_until_complete(anext(steps))
            self.loop.run_until_complete(anext(steps, None))

        if inspect.isasyncgenfunction(fixture := fixturedef.func):
            fixturedef.func = run

    @pytest.hookimpl(tryfirst=True)
    def pytest_pyfunc_call(self, pyfuncitem):
        if inspect.iscoroutinefunction(test := pyfuncitem.obj):
            pyfuncitem.obj = lambda **arguments: self.loop.run_until_complete(test(**arguments))


@check("library-tests", timeout_s=300)
def library_tests_pass(harness):
    directory, name = harness.new_dir("py-consul"), f"py_consul-{consul.__version__}"
    with tarfile.open(Path(os.environ["ROSTER_CACHE"], f"{name}.tar.gz")) as archive:
        archive.extractall(directory, [member for member in archive if member.name.startswith(f"{name}/tests/")])
    areas = ("agent", "health", "catalog", "status", "kv", "session", "txn")
    files = [f"{directory}/{name}/tests/api/test_{area}.py" for area in areas]
    files.append(f"{directory}/{name}/tests/test_aio.py")
    with (
        closing(harness.new_cluster("library-tests").start()) as cluster,
        open(directory / "pytest.log", "w") as log,
        redirect_stdout(log),
    ):
        plugin = Plugin(harness, cluster)
        options = ["--noconftest", "--disable-plugin-autoload", "--capture=no", "--tb=short"]
        pytest.main([*options, *files], [plugin, AsyncioPlugin()])

    failed = {name for name, passed in plugin.results.items() if not passed}
    expected = {name for names in EXPECTED_FAILURES.values() for name in names}
    assert_equal(sorted(failed - expected), [], f"unexpected failures in {log.name}")
    assert_equal(sorted(expected - failed), [], "expected failures that didn't happen")
    passed = len(plugin.results) - len(failed)
    require(passed >= MIN_PASSED, f"only {passed} of {len(plugin.results)} tests pass, want {MIN_PASSED}")
    return f"{passed} of py-consul {consul.__version__}'s {len(plugin.results)} tests pass"
