"""Runs the drivers for keys and locks. They work as drivers.py describes, with these operations:

    op      `name` is   further fields of the request   response
    get     a key                                       {"value": TEXT or null, "revision": NUMBER, 0 if missing}
    list    a prefix                                    {"entries": [[KEY, VALUE], …]}
    put     a key       value, revision?, fence?        {"revision": NUMBER}
    delete  a key       revision?, fence?               {"existed": BOOL}
    watch   a key       cache_file?                     {}, once it has been read
    value   a key                                       {"value": TEXT or null}, from the watch
    age     a key                                       {"age_ms": NUMBER or null}, of the watch
    lock    a lock      ttl_ms?, wait_ms?, value?       {"token": NUMBER, or null if the lock stayed busy}
    held    a lock                                      {"held": BOOL}
    unlock  a lock                                      {}, also for a lost lock
    leader  a lock                                      {"value": TEXT or null, "token": NUMBER or null}

`revision` is the expected one, or 0 if the key must not exist. The error for a mismatch contains "has changed". `fence`
names a lock that the driver has acquired. The cluster checks it, and the error contains "lost".
"""

import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from .drivers import TARGET_DIR, Driver, library_env

PYTHON_DRIVER = Path(__file__).with_name("python_keys_driver.py")
COMMANDS = {
    "sync": [sys.executable, PYTHON_DRIVER, "sync"],
    "asyncio": [sys.executable, PYTHON_DRIVER, "asyncio"],
    "rust": [TARGET_DIR / "debug/examples/keys-driver"],
}


class KeysDriver(Driver):
    def __init__(self, kind: str, log: Path, **variables):
        self.log = log
        self.background = ThreadPoolExecutor(1)
        with log.open("ab") as stderr:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": stderr}
            self.process = subprocess.Popen(COMMANDS[kind], env=library_env(**variables), text=True, **pipes)

    def begin(self, op: str, name: str, **fields) -> Future:
        """Sends a request without waiting for its response."""
        return self.background.submit(self.request, {"op": op, "name": name, **fields})

    def holds(self, name: str) -> bool:
        return self.held(name)["held"]

    def kill(self) -> None:
        with self.process:
            self.process.kill()
            self.background.shutdown()
