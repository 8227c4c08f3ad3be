"""The driver of the Python library. Usage: python_driver.py sync|asyncio. drivers.py describes the protocol."""

import asyncio
import inspect
import json
import logging
import sys
from collections import defaultdict
from contextlib import ExitStack

import roster

OPTION_NAMES = {"port_name": "port", "ttl_ms": "ttl", "empty_grace_ms": "empty_grace"}


async def result_of(value):
    return await value if inspect.isawaitable(value) else value


def options(fields):
    return {OPTION_NAMES.get(key, key): value / 1000 if key.endswith("_ms") else value for key, value in fields.items()}


class Operations:
    def __init__(self, api):
        self.api = api
        self.objects = {}
        self.held = defaultdict(ExitStack)

    async def register(self, name, service, **fields):
        self.objects[name] = await result_of(self.api.register(service, **options(fields)))
        return {"id": self.objects[name].id}

    async def update(self, name, **fields):
        await result_of(self.objects[name].update(**fields))

    async def state(self, name):
        registration = self.objects[name]
        return {"state": registration.state, "reason": registration.error and registration.error.reason}

    async def drain(self, name):
        await result_of(self.objects[name].drain())

    async def discover(self, name, service, **fields):
        self.objects[name] = await result_of(self.api.discover(service, **options(fields)))

    async def view(self, name):
        # The age is read first, so that it also bounds the list.
        age = self.objects[name].age
        ids = [instance.id for instance in self.objects[name].instances]
        return {"ids": ids, "age_ms": None if age is None else age * 1000}

    async def origin(self, name: str) -> dict[str, str | None]:
        return {"datacenter": self.objects[name].datacenter}

    async def pick(self, name, count, then=None):
        addresses = []
        for _ in range(count):
            pick = self.objects[name].pick()
            addresses.append(str(pick))
            if then == "hold":
                self.held[name].enter_context(pick)
            elif then == "refuse":
                pick.refused()
        return {"addresses": addresses}

    async def release(self, name):
        self.held[name].close()

    async def close(self, name):
        await result_of(self.objects.pop(name).close())


async def serve(new_operations):
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("roster").setLevel(logging.DEBUG)
    operations = new_operations({"sync": roster, "asyncio": roster.aio}[sys.argv[1]])
    while line := await asyncio.to_thread(sys.stdin.readline):
        request = json.loads(line)
        try:
            response = await getattr(operations, request.pop("op"))(**request)
        except (roster.Error, ValueError) as error:
            response = {"error": str(error)}
        print(json.dumps(response or {}), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(Operations))
