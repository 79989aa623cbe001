"""A PyTorch DataLoader over small files. Its workers use the parent's client."""

import torch
from torch.utils.data import DataLoader, Dataset

import ebbtide


class Images(Dataset[torch.Tensor]):
    def __init__(self, client: ebbtide.Client, directory: str) -> None:
        self.client = client
        self.paths = [meta.path for meta in client.list(directory)]

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> torch.Tensor:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: list[int]) -> list[torch.Tensor]:
        """The loader asks for a whole batch here, and the client reads its files at once."""
        files = self.client.get_many(self.paths[index] for index in indices)
        return [torch.frombuffer(bytearray(data), dtype=torch.uint8) for data in files]


if __name__ == "__main__":
    client = ebbtide.Client()
    client.put_many({f"images/{n:04}.raw": bytes([n % 256]) * 3072 for n in range(2048)})
    loader = DataLoader(Images(client, "images"), batch_size=64, shuffle=True, num_workers=2)
    for epoch in range(2):
        pixels = torch.cat(list(loader))
        print(f"epoch {epoch}: {len(pixels)} images, mean {pixels.double().mean()}")
