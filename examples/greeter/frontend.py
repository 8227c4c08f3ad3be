"""The service `frontend`, which calls `greeter`. Usage: frontend.py PORT"""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

import roster
import roster.httpx

PORT = int(sys.argv[1])

client = httpx.AsyncClient(transport=roster.httpx.AsyncTransport(policy="round_robin"))


async def hello(request: Request) -> PlainTextResponse:
    try:
        response = await client.get("http://greeter/greeting", params={"name": request.path_params["name"]})
        answer = response.raise_for_status().json()
    except httpx.HTTPError as error:
        return PlainTextResponse(f"{error}\n", status_code=503)
    return PlainTextResponse(f"{answer['greeting']}, from port {answer['port']}\n")


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    async with client:
        yield


app = roster.asgi.Registered(Starlette(routes=[Route("/{name}", hello)], lifespan=lifespan), "frontend", port=PORT)

if __name__ == "__main__":
    uvicorn.run(app, port=PORT)
