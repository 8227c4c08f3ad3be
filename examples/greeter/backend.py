"""The service `greeter`, which says which instance has answered. Usage: backend.py PORT"""

import sys

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import roster

PORT = int(sys.argv[1])


async def greet(request: Request) -> JSONResponse:
    return JSONResponse({"greeting": f"Hello, {request.query_params['name']}", "port": PORT})


app = roster.asgi.Registered(Starlette(routes=[Route("/greeting", greet)]), "greeter", port=PORT)

if __name__ == "__main__":
    uvicorn.run(app, port=PORT)
