"""A web service and its clients, with asyncio. The commands are those of consul_sync.py."""

import asyncio
import json
import signal
import sys

import aiohttp
import consul.aio
import dns.asyncresolver
from aiohttp import web


async def health(_request):
    return web.json_response({"status": "ok"})


async def serve(host, port, service, service_id, address, kind):
    app = web.Application()
    app.router.add_get("/health", health)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, address, 0).start()
    own_port = runner.addresses[0][1]
    if kind == "tcp":
        check = consul.Check.tcp(address, own_port, "1s")
    else:
        check = consul.Check.http(f"http://{address}:{own_port}/health", "1s", deregister="1m")

    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    client = consul.aio.Consul(host=host, port=port)
    await client.agent.service.register(
        service, service_id=service_id, address=address, port=own_port, tags=["v1"], check=check
    )
    print(json.dumps(f"{address}:{own_port}"), flush=True)
    await stopping.wait()
    await client.agent.service.deregister(service_id)
    await client.close()
    await runner.cleanup()


async def watch(host, port, service):
    client = consul.aio.Consul(host=host, port=port)
    index = None
    while True:
        try:
            index, entries = await client.health.service(service, passing=True, index=index, wait="30s")
        except (consul.ConsulException, aiohttp.ClientError):
            await asyncio.sleep(0.5)
            continue
        print(json.dumps(sorted("{Address}:{Port}".format(**entry["Service"]) for entry in entries)), flush=True)


async def resolve(host, port, service):
    resolver = dns.asyncresolver.Resolver(configure=False)
    resolver.port = port
    resolver.nameservers = [host]
    name = f"{service}.service.consul"
    addresses, records = await asyncio.gather(resolver.resolve(name, "A"), resolver.resolve(name, "SRV"))
    print(json.dumps(sorted(f"{a.address}:{srv.port}" for a, srv in zip(addresses, records))))


if __name__ == "__main__":
    host, port, command, *arguments = sys.argv[1:]
    asyncio.run({"serve": serve, "watch": watch, "resolve": resolve}[command](host, int(port), *arguments))
