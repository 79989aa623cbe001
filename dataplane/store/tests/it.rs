//! The store over a device in memory. One binary: each additional one takes half a minute to build.

mod handover;
mod handover_cache;
mod interleavings;
mod memory;
mod opening;
mod small_files;
mod stored_image;
mod support;
mod windows;
