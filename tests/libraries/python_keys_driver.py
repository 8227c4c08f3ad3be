"""The Python library's driver for keys. Usage: python_keys_driver.py sync|asyncio. See keys_drivers.py."""

import asyncio
import math

from python_driver import result_of, serve

import roster


class Operations:
    def __init__(self, api):
        self.api = api
        self.keys = api.keys()
        self.values = {}
        self.locks = {}

    async def get(self, name):
        entry = await result_of(self.keys.get(name))
        return {"value": entry and entry.text, "revision": entry.revision if entry else 0}

    async def list(self, name):
        return {"entries": [[entry.key, entry.text] for entry in await result_of(self.keys.list(name))]}

    async def put(self, name, value, revision=None, fence=None):
        lock = fence and self.locks[fence]
        return {"revision": await result_of(self.keys.put(name, value, revision=revision, fence=lock))}

    async def delete(self, name, revision=None, fence=None):
        lock = fence and self.locks[fence]
        return {"existed": await result_of(self.keys.delete(name, revision=revision, fence=lock))}

    async def watch(self, name, **options):
        self.values[name] = await result_of(self.api.watch(name, **options))

    async def age(self, name):
        age_s = self.values[name].age
        return {"age_ms": None if age_s == math.inf else age_s * 1000}

    async def value(self, name):
        return {"value": self.values[name].text}

    async def lock(self, name, **fields):
        options = {key.removesuffix("_ms"): it / 1000 if key.endswith("_ms") else it for key, it in fields.items()}
        try:
            self.locks[name] = await result_of(self.api.lock(name, **options))
        except roster.LockBusyError:
            return {"token": None}
        return {"token": self.locks[name].token}

    async def held(self, name):
        return {"held": self.locks[name].held}

    async def unlock(self, name):
        await result_of(self.locks.pop(name).release())

    async def leader(self, name):
        leader = await result_of(self.keys.leader(name))
        return {"value": leader and leader.text, "token": leader and leader.token}


if __name__ == "__main__":
    asyncio.run(serve(Operations))
