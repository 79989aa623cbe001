//! The store over a device in memory. One binary: each additional one takes half a minute to build.

mod crash_simulation;
mod handover;
mod hostile_bytes;
mod interleavings;
mod memory;
mod opening;
mod parking;
mod sim;
mod small_files;
mod stored_image;
mod support;
mod windows;
