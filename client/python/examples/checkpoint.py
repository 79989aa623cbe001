"""Trains for 100 steps, and saves a checkpoint. The next run goes on from there."""

import torch

import ebbtide

CHECKPOINT = "runs/line/checkpoint.pt"

client = ebbtide.Client()
torch.manual_seed(0)
model, step = torch.nn.Linear(1, 1), 0
if client.exists(CHECKPOINT):
    with client.open(CHECKPOINT) as saved:
        state = torch.load(saved)
    model.load_state_dict(state["model"])
    step = state["step"]
    print(f"resumed at step {step}")

x = torch.linspace(-1, 1, 64).unsqueeze(1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
for _ in range(100):
    optimizer.zero_grad()
    torch.autograd.backward(torch.nn.functional.mse_loss(model(x), 3 * x + 1))
    optimizer.step()

# The old checkpoint stays until this block has ended well.
with client.open(CHECKPOINT, "wb") as file:
    torch.save({"model": model.state_dict(), "step": step + 100}, file)
print(f"saved step {step + 100}: y = {model.weight.item():.1f} x + {model.bias.item():.1f}")
