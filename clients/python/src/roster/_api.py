"""The messages of `roster.v1`, built from the descriptors that scripts/python-api generates.

They live in a private pool, because the default pool may hold a program's own stubs, from another version of the API.
"""

from importlib.resources import files

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_pool = descriptor_pool.DescriptorPool()
_descriptors = files("roster").joinpath("_api.binpb").read_bytes()
# protobuf 4 crashes if the class of a nested field's message has been collected, so this keeps all classes.
_classes = message_factory.GetMessages(descriptor_pb2.FileDescriptorSet.FromString(_descriptors).file, _pool)
globals().update({name.partition(".")[2]: it for name, it in _classes.items() if name.startswith("roster_api.")})
