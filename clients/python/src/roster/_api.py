"""The messages of `roster.v1`, built from the descriptors that scripts/python-api generates.

They live in a private pool, because the default pool may hold a program's own stubs, from another version of the API.
"""

from importlib.resources import files

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_pool = descriptor_pool.DescriptorPool()
_descriptors = files("roster").joinpath("_api.binpb").read_bytes()
for _file in descriptor_pb2.FileDescriptorSet.FromString(_descriptors).file:
    _pool.Add(_file)
for _name, _message in _pool.FindFileByName("api.proto").message_types_by_name.items():
    globals()[_name] = message_factory.GetMessageClass(_message)
