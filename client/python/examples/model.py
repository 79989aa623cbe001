"""Stores a model once, and loads it with safetensors: model.py FILE.safetensors"""

import sys

import safetensors.numpy

import ebbtide

MODEL = "models/minilm/model.safetensors"

client = ebbtide.Client()
if not client.exists(MODEL):
    client.upload(sys.argv[1], MODEL)

tensors = safetensors.numpy.load(client.get(MODEL))
print(f"{len(tensors)} tensors, {sum(tensor.size for tensor in tensors.values()):,} numbers")
