"""Runs Python programs that use the library, and calls their ports."""

import os
import signal
import sys
import threading
import urllib.error
import urllib.request
from contextlib import contextmanager, suppress

from manual.examples import parse_examples, read_pages

from .drivers import library_env
from .support import TIMEOUT_S, eventually


def examples(page: str, port: int = 8080) -> dict:
    """Returns the code blocks of a page that follow a comment `example: NAME`, with another port for 8080."""
    return parse_examples(read_pages(page).replace("8080", str(port)))


class Programs:
    """Starts programs in one directory. Warnings are shown, so a test of the output also finds leaked resources."""

    def __init__(self, harness, endpoints: str):
        self.harness = harness
        self.directory = harness.new_dir("programs")
        self.variables = {"ROSTER_ENDPOINTS": endpoints, "PYTHONUNBUFFERED": "1", "PYTHONWARNINGS": "default"}
        self.variables["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
        self.processes = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        """Kills the programs with their workers."""
        for process in self.processes:
            print(process.output())
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

    def start(self, *arguments, **variables):
        return self.start_command(sys.executable, *arguments, **variables)

    def start_command(self, *command, **variables):
        process = self.harness.new_process("python")
        process.spawn(command, library_env(**{**self.variables, **variables}), self.directory)
        self.processes.append(process)
        return process

    def run(self, code: str, *arguments, **variables) -> str:
        """Runs a program that must succeed, and returns its stdout and stderr."""
        process = self.start("-c", code, *arguments, **variables)
        assert process.wait(TIMEOUT_S) == 0, process.output()
        return process.output()


def wait_for_output(process, text: str) -> None:
    eventually(lambda: text in process.output() or process.output())


def get(port: int, path: str = "/", timeout_s: float = 5) -> str:
    """Returns the body of a response, or a description of the error."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://127.0.0.1:{port}{path}", timeout=timeout_s) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return f"error {error.code}: {error.read().decode()}"
    except OSError as error:
        return f"error: {error}"


@contextmanager
def steady_calls(call):
    """Repeats a call on a thread, and provides the list of the results. Fails if a result starts with "error"."""
    results, stopping = [], threading.Event()

    def repeat():
        while not stopping.wait(0.005):
            try:
                results.append(call())
            except Exception as error:
                results.append(f"error: {error!r}")

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        eventually(lambda: len(results) > 10)
        yield results
        count = len(results)
        eventually(lambda: len(results) > count + 10)
    finally:
        stopping.set()
        thread.join()
    assert [result for result in results if result.startswith("error")] == []
