//! The reactor on both backends, with real sockets and files.
//!
//! Each module below compiles the same files of tests, with its own two constants. With socket
//! buffers of 4 KiB, nearly every transfer is short, or has to wait for its socket.
#![allow(clippy::duplicate_mod)]

mod seccomp;

#[path = "."]
mod io_uring {
    const BACKEND: ebb_ring::Backend = ebb_ring::Backend::IoUring;
    const HAS_SMALL_SOCKET_BUFFERS: bool = false;
    mod common;
    mod connect;
    mod disk;
    mod lifecycle;
    mod net;
    mod uring_setup;
}

#[path = "."]
mod io_uring_small_buffers {
    const BACKEND: ebb_ring::Backend = ebb_ring::Backend::IoUring;
    const HAS_SMALL_SOCKET_BUFFERS: bool = true;
    mod common;
    mod connect;
    mod net;
}

#[path = "."]
mod threads {
    const BACKEND: ebb_ring::Backend = ebb_ring::Backend::Threads;
    const HAS_SMALL_SOCKET_BUFFERS: bool = false;
    mod common;
    mod connect;
    mod device_threads;
    mod disk;
    mod lifecycle;
    mod net;
}

#[path = "."]
mod threads_small_buffers {
    const BACKEND: ebb_ring::Backend = ebb_ring::Backend::Threads;
    const HAS_SMALL_SOCKET_BUFFERS: bool = true;
    mod common;
    mod connect;
    mod net;
}
