//! The store over a device in memory. One binary: each additional one takes half a minute to build.

mod handover;
mod interleavings;
mod memory;
mod opening;
mod handover_cache;
mod small_files;
mod stored_image;
mod support;
mod windows;
