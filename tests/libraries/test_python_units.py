"""Tests the parts of the Python library that need no cluster."""

import signal
import subprocess
import sys
import tomllib
from datetime import timedelta

import pytest

import roster
from prove.ports import free_port
from prove.runner import REPO_ROOT
from roster import _api as pb
from roster._balancer import Balancer
from roster._cache import ListCache
from roster._clock import backoff
from roster._config import load_config
from roster._credentials import read_token
from roster._shutdown import Shutdown
from roster._stream_clock import StreamClock

from .drivers import LIBRARY

pytestmark = pytest.mark.usefixtures("environment")


def instances(count):
    return [roster.Instance(f"i{port}", "127.0.0.1", (roster.Port("", port),)) for port in range(1, count + 1)]


def balancer(count, policy="round_robin"):
    balancer = Balancer("web", policy, None, None)
    balancer.set_instances(instances(count))
    return balancer


def test_generated_messages_are_current(tmp_path):
    subprocess.run([sys.executable, REPO_ROOT / "scripts/python-api", tmp_path], check=True)
    for name in ("_api.binpb", "_api.pyi"):
        assert (tmp_path / name).read_bytes() == (LIBRARY / "roster" / name).read_bytes(), "run scripts/fix"


def test_version_is_that_of_the_server():
    cargo = tomllib.loads((REPO_ROOT / "Cargo.toml").read_text())
    library = tomllib.loads((LIBRARY.parent / "pyproject.toml").read_text())
    assert library["project"]["version"] == cargo["workspace"]["package"]["version"].replace("-", "")


@pytest.mark.parametrize(
    "text, expected",
    [
        (None, "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"),
        ("n1:7400, n2:7400 ,n3", "n1:7400,n2:7400,n3:7400"),
        (["n1:1", ":2", "n1:1"], "n1:1,n1:2"),
        ("[::1],7401", "[::1]:7400,[::1]:7401"),
        ("http://n1.example.:7400/", "n1.example.:7400"),
        ("https://a,7401,http://b,c", "https://a:7400,https://a:7401,b:7400,c:7400"),
        ("unix:///d/admin.sock,unix:7400", "unix:/d/admin.sock,unix:7400"),
    ],
)
def test_endpoints_have_the_syntax_of_the_cli(text, expected):
    assert ",".join(map(str, load_config({"endpoints": text}).endpoints)) == expected


@pytest.mark.parametrize(
    "options, cause",
    [
        ({"endpoints": "n1:7400,"}, "empty endpoint"),
        ({"endpoints": "7400"}, "missing host"),
        ({"endpoints": "n1:65536"}, "1 to 65535"),
        ({"endpoints": "::1"}, "brackets"),
        ({"endpoints": "n1:7400 n2:7400"}, "commas"),
        ({"endpoints": "tcp://n1"}, "https://host:port"),
        ({"namespace": "a/b"}, "namespace"),
        ({"ca": "/"}, "not a regular file"),
        ({"ca": __file__}, "PEM"),
        ({"token": "Bearer secret"}, "single token"),
        ({"token": "a", "token_file": "b"}, "not both"),
        ({"token_file": "roster_secret"}, "^token_file: no such file; to pass the token itself"),
        ({"timeout": 0}, "timeout"),
        ({"prot": 80}, "unknown option 'prot'"),
        ({"port": "tcp://web:80"}, "whole number"),
        ({"port": 80.5}, "expected an int"),
        ({"port": "65536"}, "1 to 65535"),
        ({"port": 0}, "1 to 65535"),
        ({"port": 1, "ports": {"a": 2}}, "not both"),
        ({"ports": [80]}, "names and numbers"),
        ({"ttl": None}, "number of seconds"),
        ({"ttl": ""}, "such as 15s"),
        ({"ttl": "1m30"}, "such as 15s"),
        ({"ttl": "500ms"}, "1 to 86400"),
        ({"ttl": timedelta(milliseconds=500)}, "1 to 86400"),
        ({"ttl": float("nan")}, "ttl"),
        ({"address": "127.0.0.1:80"}, "without a port"),
        ({"id": "订单"}, "ASCII"),
        ({"status": "healthy"}, "'up'"),
        ({"weight": -1}, "0 to 65535"),
        ({"tags": "blue"}, "list of str"),
        ({"metadata": {"build": 42}}, "'build'"),
        ({"wait": 5}, "bool"),
        ({"wait": "maybe"}, "1, yes, true"),
    ],
)
def test_invalid_registration_names_the_cause(options, cause):
    with pytest.raises((ValueError, TypeError), match=cause):
        roster.register("web", **options)


@pytest.mark.parametrize(
    "service, options, cause",
    [
        ("prod/web", {}, "invalid service"),
        ("web", {"policy": "random"}, "'least_load'"),
        ("web", {"port": 80}, "port name"),
        ("web", {"tags": "blue"}, "list of str"),
        ("web", {"version": ""}, "no instance would match"),
        ("web", {"metadata": {"build": 42}}, "'build'"),
        ("web", {"ttl": 5}, "unknown option 'ttl'"),
        ("web", {"datacenter": ""}, "invalid datacenter"),
        ("web", {"datacenter": "east,west"}, "invalid datacenter"),
        ("web", {"empty_grace": -1}, "at least 0"),
        ("web", {"cache_file": "/missing/directory/file"}, "directory doesn't exist"),
    ],
)
def test_invalid_discovery_names_the_cause(service, options, cause):
    with pytest.raises((ValueError, TypeError), match=cause):
        roster.discover(service, **options)


def test_arguments_win_and_errors_name_the_variable(environment):
    environment.setenv("ROSTER_ENDPOINTS", "7400")
    environment.setenv("ROSTER_TOKEN_FILE", "/missing")
    with pytest.raises(ValueError, match="^ROSTER_ENDPOINTS: "):
        load_config({})
    config = load_config({"endpoints": "http://n1", "token": "secret"})
    assert (config.token, config.token_file) == ("secret", None)
    assert "secret" not in repr(config)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_token_file_may_come_from_windows(tmp_path, encoding):
    (tmp_path / "token").write_bytes("secret\r\n".encode(encoding))
    assert read_token(tmp_path / "token") == "secret"


@pytest.mark.parametrize("option", ["token_file", "ca"])
def test_error_names_utf_16(tmp_path, option):
    (tmp_path / "file").write_bytes("secret\r\n".encode("utf-16"))
    with pytest.raises(ValueError, match="UTF-16"):
        load_config({option: tmp_path / "file"})


def test_backoff_is_short_after_a_long_outage():
    assert [backoff(failures, 3) > 0 for failures in range(1, 7)] == [False, False, True] * 2
    assert backoff(3_000_000, 3) <= 1


def test_steps_after_a_timeout_are_short(monkeypatch):
    shutdown, clock = Shutdown(), [0]
    monkeypatch.setattr("roster._shutdown.now", lambda: clock[0])
    assert (shutdown.step_timeout_s(10), shutdown.step_timeout_s(2)) == (5, 2)
    for clock[0] in (0, 9):
        shutdown.on_timeout()
        assert shutdown.step_timeout_s(10) == 0.5
    clock[0] = 10
    assert shutdown.step_timeout_s(10) == 5
    shutdown.on_timeout()
    shutdown.on_success()
    assert shutdown.step_timeout_s(10) == 5


def reading(seq, elapsed_s):
    return pb.StreamClock(seq=seq, elapsed={"seconds": elapsed_s})


def test_stream_clock_never_passes_the_receipt():
    clock = StreamClock()
    assert clock.request(100).seq == 1
    assert [clock.read(reading(1, 5), received_at) for received_at in (104, 106)] == [None, 105]
    assert [clock.read(unknown, 106) for unknown in (pb.StreamClock(), reading(2, 5))] == [None, None]
    assert clock.restart_if_behind(reading(1, 5), 104)


def test_stream_clock_restarts_sparingly():
    clock = StreamClock()
    clock.request(100)
    assert [clock.restart_if_behind(reading(1, 5), received_at) for received_at in (105.5, 106)] == [False, True]
    assert clock.request(106).seq == 2
    assert not clock.restart_if_behind(reading(2, 0), 115), "too soon"
    assert not clock.restart_if_behind(reading(1, 6), 200), "the request is unanswered"
    assert [clock.read(reading(seq, 1), 200) for seq in (1, 2)] == [101, 107]
    assert clock.restart_if_behind(reading(2, 0), 200)


def test_wrapped_refusal_is_reported():
    two = balancer(2)
    with pytest.raises(RuntimeError), two.pick() as refused:
        raise RuntimeError from ConnectionRefusedError()
    with pytest.raises(RuntimeError), two.pick() as other:
        raise RuntimeError
    assert {two.pick().port for _ in range(4)} == {other.port} != {refused.port}


def test_retry_tries_skipped_instances_last():
    two = balancer(2)
    skipped = two.pick()
    skipped.refused()
    first = two.pick()
    assert two.pick_other({first.address}).address == skipped.address
    assert two.pick_other({first.address, skipped.address}) is None


@pytest.mark.parametrize("policy", ["round_robin", "weighted", "least_load"])
def test_pick_runs_no_more_lines_with_more_instances(policy):
    def lines(count):
        large, events = balancer(count, policy), []
        large.pick().refused()

        def trace(frame, event, _):
            if frame.f_globals["__name__"].startswith("roster."):
                events.append(event)
            return trace

        sys.settrace(trace)
        try:
            large.pick()
        finally:
            sys.settrace(None)
        return len(events)

    assert 0 < lines(5000) < 2 * lines(50)


@pytest.mark.parametrize("content", ["", '{"selector": {}, "inst', '{"selector": {}, "instances": [{}]}'])
def test_damaged_cache_file_is_ignored_with_a_warning(tmp_path, caplog, content):
    (tmp_path / "cache").write_text(content)
    assert ListCache(tmp_path / "cache", pb.Selector()).read() is None
    assert "ignoring the cache file" in caplog.text


@pytest.mark.parametrize("text, expected", [("30", 30), (" 1.5s\n", 1.5), ("250ms", 0.25), ("1h 2 min3s", 3723)])
def test_durations_may_be_text(text, expected):
    assert load_config({"timeout": text}).timeout_s == expected


def test_registration_that_is_off_only_validates(environment, caplog):
    environment.setenv("ROSTER_REGISTER", "No")
    handler = signal.getsignal(signal.SIGTERM)
    with roster.register("web", port=1, endpoints=f"127.0.0.1:{free_port()}") as me:
        me.update(weight=1)
        assert (me.id, me.state, me.drain()) == ("127.0.0.1:1", "registered", True)
        assert signal.getsignal(signal.SIGTERM) is handler
        with pytest.raises(ValueError, match="weight"):
            me.update(weight=-1)
    assert (me.state, caplog.text.count("turned off")) == ("closed", 1)
    environment.setenv("ROSTER_REGISTER", "never")
    with pytest.raises(ValueError, match="ROSTER_REGISTER 'never'"):
        roster.aio.register("web")


def test_registration_that_is_never_awaited_warns():
    with pytest.warns(RuntimeWarning, match="web was never awaited"):
        roster.aio.register("web")
