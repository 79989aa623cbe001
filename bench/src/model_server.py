"""A model server of `ebb bench model`. Each line of its input names a loader and a directory. It
loads the model from there, and prints its answer."""

import gc
import json
import sys
from pathlib import Path

import torch
import transformers
from safetensors.torch import load_file


def cat(directory):
    buffer, size = bytearray(128 << 10), 0
    for path in sorted(directory.glob("*.safetensors")):
        with open(path, "rb", buffering=0) as file:
            while got := file.readinto(buffer):
                size += got
    return size


def load_files(directory):
    files = [load_file(path) for path in sorted(directory.glob("*.safetensors"))]
    # The tensors are mapped, so only their use reads them.
    return sum(float(tensor.sum()) for tensors in files for tensor in tensors.values())


def from_pretrained(directory):
    model = transformers.AutoModelForCausalLM.from_pretrained(directory)
    with torch.no_grad():
        return int(model(torch.tensor([[464, 3139, 286, 4881, 318]])).logits[0, -1].argmax())


LOADERS = {"cat": cat, "load_file": load_files, "from_pretrained": from_pretrained}
transformers.logging.set_verbosity_error()
transformers.logging.disable_progress_bar()
for line in sys.stdin:
    loader, directory = json.loads(line)
    if loader in LOADERS:
        print(LOADERS[loader](Path(directory)), flush=True)
    else:
        # A model's mappings end with it.
        print(gc.collect() * 0, flush=True)
