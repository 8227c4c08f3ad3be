from programs.conftest import harness

__all__ = ["harness"]
