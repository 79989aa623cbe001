//! The buffer arena of a data node core: one memory mapping, divided into I/O buffers.
//!
//! Each buffer has exactly one owned handle, a [`Buf`]. The handle moves into an io_uring
//! operation, and comes back in the completion event. So safe code can reach the memory only while
//! the kernel doesn't use it.
//!
//! A `Buf` may be sent to another thread and dropped there. For example, a tokio thread fills it
//! from S3 after a cache miss. A dropped buffer returns to a free list, which is a bounded
//! lock-free queue. There is a free list for each combination of buffer size ([`BufferSizeClass`])
//! and kind of work ([`BufferPool`]).

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crossbeam::queue::ArrayQueue;
use nix::errno::Errno;

use crate::layout::{
    ArenaLayout, BUFFER_POOL_COUNT, BufferPool, BufferSizeClass, BufferSlot, IO_BLOCK_BYTES,
    REGISTERED_BUFFER_BYTES_MAX, SIZE_CLASS_COUNT,
};
use crate::sys::AnonymousMmap;

struct SharedArena {
    mapping: AnonymousMmap,
    slots: Box<[BufferSlot]>,
    free_slots: [[ArrayQueue<u32>; BUFFER_POOL_COUNT]; SIZE_CLASS_COUNT],
}

/// The buffers of one core. Clones are cheap and share the same arena.
#[derive(Clone)]
pub struct Arena {
    shared: Arc<SharedArena>,
}

impl std::fmt::Debug for Arena {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Arena").field("bytes", &self.size_bytes()).finish_non_exhaustive()
    }
}

impl Arena {
    pub(crate) fn new(plan: ArenaLayout) -> Result<Arena, Errno> {
        let mapping = AnonymousMmap::new(plan.total_bytes)?;
        let of = |class: BufferSizeClass, pool: BufferPool| {
            plan.buffer_slots.iter().filter(|s| s.size_class == class && s.pool == pool).count()
        };
        let free = BufferSizeClass::ALL
            .map(|class| BufferPool::ALL.map(|pool| ArrayQueue::new(of(class, pool).max(1))));
        for (index, slot) in plan.buffer_slots.iter().enumerate() {
            assert!(slot.arena_offset + slot.size_class.size_bytes() <= mapping.len());
            let queue = &free[slot.size_class.index()][slot.pool.index()];
            // The push can't fail: each free list was sized for all slots of its class and pool.
            let pushed = queue.push(index as u32);
            debug_assert!(pushed.is_ok());
        }
        Ok(Arena {
            shared: Arc::new(SharedArena {
                mapping,
                slots: plan.buffer_slots.into(),
                free_slots: free,
            }),
        })
    }

    /// Creates an arena of `bytes` bytes with only 4 KiB buffers, all in [`BufferPool::Clients`],
    /// on huge pages if available. It is not registered with io_uring. Memory that was never used
    /// isn't resident.
    pub fn with_4k_buffers(bytes: usize) -> Result<Arena, Errno> {
        let slots = (0..bytes / IO_BLOCK_BYTES).map(|n| {
            let (size_class, pool) = (BufferSizeClass::Block4K, BufferPool::Clients);
            BufferSlot { arena_offset: n * IO_BLOCK_BYTES, size_class, pool }
        });
        Arena::new(ArenaLayout {
            buffer_slots: slots.collect(),
            total_bytes: bytes.next_multiple_of(IO_BLOCK_BYTES),
        })
    }

    /// Allocates a buffer of the size `class`, from the buffers reserved for the kind of work
    /// `pool`. Returns `None` if all these buffers are in use; the caller must then wait until one
    /// is dropped. The buffer isn't cleared: it has what its last user left, or zeros at first.
    pub fn alloc(&self, class: BufferSizeClass, pool: BufferPool) -> Option<Buf> {
        let index = self.shared.free_slots[class.index()][pool.index()].pop()?;
        let slot = self.shared.slots[index as usize];
        debug_assert_eq!((slot.size_class, slot.pool), (class, pool));
        // SAFETY: `new` asserted that the slot lies inside the mapping.
        let ptr = unsafe { self.shared.mapping.base().add(slot.arena_offset) };
        Some(Buf {
            ptr,
            len: class.size_bytes(),
            owner: BufOwner::Arena { shared: self.shared.clone(), index },
        })
    }

    /// Allocates a buffer from `pool`, of the smallest buffer size that holds `len` bytes. Returns
    /// `None` if no such buffer is free, or if `len` exceeds the largest size.
    pub fn alloc_for_len(&self, len: usize, pool: BufferPool) -> Option<Buf> {
        self.alloc(BufferSizeClass::for_len(len)?, pool)
    }

    /// Returns how many buffers of the size `class` are free in the buffer pool `pool`.
    pub fn free_buffer_count(&self, class: BufferSizeClass, pool: BufferPool) -> usize {
        self.shared.free_slots[class.index()][pool.index()].len()
    }

    /// Returns how many buffers of the size `class` the buffer pool `pool` has in total, free or in
    /// use.
    pub fn total_buffer_count(&self, class: BufferSizeClass, pool: BufferPool) -> usize {
        self.shared.slots.iter().filter(|s| s.size_class == class && s.pool == pool).count()
    }

    /// Returns the size of the arena's memory mapping in bytes.
    pub fn size_bytes(&self) -> usize {
        self.shared.mapping.len()
    }

    pub(crate) fn has_huge_pages(&self) -> bool {
        self.shared.mapping.has_huge_pages()
    }

    /// Returns the iovecs with which the arena is registered as io_uring fixed buffers. They cover
    /// the arena in order, at most 1 GiB each.
    pub(crate) fn registration_iovecs(&self) -> Vec<libc::iovec> {
        let base = self.shared.mapping.base();
        let len = self.shared.mapping.len();
        (0..len)
            .step_by(REGISTERED_BUFFER_BYTES_MAX)
            .map(|at| libc::iovec {
                iov_base: base.as_ptr().wrapping_add(at).cast(),
                iov_len: (len - at).min(REGISTERED_BUFFER_BYTES_MAX),
            })
            .collect()
    }
}

enum BufOwner {
    Arena {
        shared: Arc<SharedArena>,
        index: u32,
    },
    /// The buffer's length returns to the budget, if there is one.
    Heap(Option<HeapBudget>),
}

/// A number of bytes that buffers may take from the heap. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct HeapBudget(Arc<AtomicUsize>);

impl HeapBudget {
    /// Creates a budget of `bytes` bytes. It allocates nothing yet.
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(bytes)))
    }

    /// Allocates a buffer as [`Buf::unpooled`] does. Returns `None` if the buffers that are not yet
    /// dropped leave no room for it.
    pub fn alloc(&self, len: usize) -> Option<Buf> {
        let len = len.max(1).checked_next_multiple_of(IO_BLOCK_BYTES)?;
        self.0.try_update(Relaxed, Relaxed, |left| left.checked_sub(len)).ok()?;
        let mut buf = Buf::unpooled(len);
        buf.owner = BufOwner::Heap(Some(self.clone()));
        Some(buf)
    }
}

/// An exclusive, block-aligned buffer. Dereferences to all of its bytes.
pub struct Buf {
    ptr: NonNull<u8>,
    len: usize,
    owner: BufOwner,
}

// SAFETY: a `Buf` is the only handle to its bytes, like a `Vec<u8>`. The arena that it belongs to
// is shared through an `Arc` of thread-safe parts.
unsafe impl Send for Buf {}
// SAFETY: a shared reference to a `Buf` allows only reading its bytes.
unsafe impl Sync for Buf {}

impl Buf {
    /// A zeroed, block-aligned buffer outside any arena, of `len` bytes rounded up to whole blocks.
    /// For start-up work, tests, and small receive buffers of connections. It belongs to no pool,
    /// so the caller has to limit the number of such buffers.
    pub fn unpooled(len: usize) -> Buf {
        let len = len.clamp(1, isize::MAX as usize / 2).next_multiple_of(IO_BLOCK_BYTES);
        let layout = heap_layout(len);
        // SAFETY: the layout has a size of at least one block.
        let raw = unsafe { alloc_zeroed(layout) };
        let Some(ptr) = NonNull::new(raw) else { handle_alloc_error(layout) };
        Buf { ptr, len, owner: BufOwner::Heap(None) }
    }

    /// The size class, if the buffer belongs to an arena.
    pub fn size_class(&self) -> Option<BufferSizeClass> {
        match &self.owner {
            BufOwner::Arena { shared, index } => Some(shared.slots[*index as usize].size_class),
            BufOwner::Heap(_) => None,
        }
    }

    /// Returns the buffer pool that this buffer was allocated from, which says what kind of work it
    /// is reserved for. `None` for a heap buffer outside any arena.
    pub fn pool(&self) -> Option<BufferPool> {
        match &self.owner {
            BufOwner::Arena { shared, index } => Some(shared.slots[*index as usize].pool),
            BufOwner::Heap(_) => None,
        }
    }

    /// Returns the index of the io_uring fixed buffer that contains this buffer. `None` if this
    /// buffer doesn't belong to `arena`.
    pub(crate) fn registered_buffer_index(&self, arena: &Arena) -> Option<u16> {
        match &self.owner {
            BufOwner::Arena { shared, index } if Arc::ptr_eq(shared, &arena.shared) => {
                Some(shared.slots[*index as usize].registered_buffer_index())
            }
            _ => None,
        }
    }
}

fn heap_layout(len: usize) -> Layout {
    // `len` is a multiple of `IO_BLOCK_BYTES` below `isize::MAX`, so this can't fail. A fallback
    // would only hide a bug.
    Layout::from_size_align(len, IO_BLOCK_BYTES).expect("block-aligned layout")
}

impl Deref for Buf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: `ptr..ptr+len` is initialised (mapped or allocated zeroed), lives as long as
        // `owner`, and this handle is the only one: no `&mut` exists while `&self` does, and the
        // kernel uses the bytes only while an operation owns the handle.
        unsafe { std::slice::from_raw_parts(self.ptr.as_ptr(), self.len) }
    }
}

impl DerefMut for Buf {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: the bytes are initialised and owned by this handle alone, as in `deref`, and
        // `&mut self` makes this the only reference to them.
        unsafe { std::slice::from_raw_parts_mut(self.ptr.as_ptr(), self.len) }
    }
}

impl Drop for Buf {
    fn drop(&mut self) {
        match &self.owner {
            BufOwner::Arena { shared, index } => {
                let slot = shared.slots[*index as usize];
                let back =
                    shared.free_slots[slot.size_class.index()][slot.pool.index()].push(*index);
                // The push can't fail: the free list was sized for all its slots, and a slot is
                // returned only once.
                debug_assert!(back.is_ok());
            }
            BufOwner::Heap(budget) => {
                // SAFETY: allocated in `unpooled` with this very layout, freed once.
                unsafe { dealloc(self.ptr.as_ptr(), heap_layout(self.len)) };
                if let Some(budget) = budget {
                    budget.0.fetch_add(self.len, Relaxed);
                }
            }
        }
    }
}

impl std::fmt::Debug for Buf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Buf")
            .field("len", &self.len)
            .field("class", &self.size_class())
            .field("pool", &self.pool())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ReactorConfig;
    use crate::layout::compute_arena_layout;

    fn arena() -> Arena {
        // Miri is slow for each buffer.
        let arena_bytes = if cfg!(miri) { 24 << 20 } else { 64 << 20 };
        Arena::new(
            compute_arena_layout(&ReactorConfig { arena_bytes, ..ReactorConfig::default() })
                .unwrap(),
        )
        .unwrap()
    }

    #[test]
    fn pools_never_starve_each_other() {
        let arena = arena();
        let mut held = Vec::new();
        for class in BufferSizeClass::ALL {
            while let Some(buf) = arena.alloc(class, BufferPool::Clients) {
                held.push(buf);
            }
        }
        for class in BufferSizeClass::ALL {
            for pool in [BufferPool::Replication, BufferPool::Background] {
                assert_eq!(
                    arena.free_buffer_count(class, pool),
                    arena.total_buffer_count(class, pool)
                );
                assert!(arena.alloc(class, pool).is_some());
            }
        }
        drop(held);
        for class in BufferSizeClass::ALL {
            assert_eq!(
                arena.free_buffer_count(class, BufferPool::Clients),
                arena.total_buffer_count(class, BufferPool::Clients)
            );
        }
    }

    #[test]
    fn buffers_are_aligned_and_disjoint() {
        let arena = arena();
        let mut held = Vec::new();
        for class in BufferSizeClass::ALL {
            for pool in BufferPool::ALL {
                while let Some(mut buf) = arena.alloc(class, pool) {
                    assert_eq!(buf.as_ptr() as usize % IO_BLOCK_BYTES, 0);
                    assert_eq!(buf.len(), class.size_bytes());
                    let tag = held.len() as u64;
                    buf[..8].copy_from_slice(&tag.to_le_bytes());
                    let end = buf.len();
                    buf[end - 8..].copy_from_slice(&tag.to_le_bytes());
                    held.push(buf);
                }
            }
        }
        for (tag, buf) in held.iter().enumerate() {
            assert_eq!(buf[..8], (tag as u64).to_le_bytes());
            assert_eq!(buf[buf.len() - 8..], (tag as u64).to_le_bytes());
        }
    }

    #[test]
    fn a_buffer_dropped_on_another_thread_comes_back() {
        let arena = arena();
        let before = arena.free_buffer_count(BufferSizeClass::Large4M, BufferPool::Clients);
        let buf = arena.alloc_for_len(4 << 20, BufferPool::Clients).unwrap();
        assert_eq!(
            arena.free_buffer_count(BufferSizeClass::Large4M, BufferPool::Clients),
            before - 1
        );
        std::thread::spawn(move || drop(buf)).join().unwrap();
        assert_eq!(arena.free_buffer_count(BufferSizeClass::Large4M, BufferPool::Clients), before);
    }

    #[test]
    fn unpooled_buffers_are_whole_zeroed_blocks() {
        let buf = Buf::unpooled(5000);
        assert_eq!((buf.len(), buf.as_ptr() as usize % IO_BLOCK_BYTES), (8192, 0));
        assert!(buf.iter().all(|&b| b == 0) && buf.size_class().is_none());
    }
    #[test]
    fn a_slot_comes_back_as_its_last_user_left_it() {
        let arena = arena();
        for class in BufferSizeClass::ALL {
            let mut first = arena.alloc(class, BufferPool::Replication).unwrap();
            let (len, at) = (first.len(), first.as_ptr());
            (first[0], first[len - 1]) = (7, 8);
            // The pool may have only one slot of a class. To get the same slot again, take all
            // others first.
            let mut held = Vec::new();
            while let Some(other) = arena.alloc(class, BufferPool::Replication) {
                held.push(other);
            }
            drop(first);
            let again = arena.alloc(class, BufferPool::Replication).unwrap();
            assert_eq!((again.as_ptr(), again[0], again[len - 1]), (at, 7, 8));
        }
    }

    #[test]
    fn neighbours_are_written_at_the_same_time() {
        let arena = Arena::with_4k_buffers(4 * IO_BLOCK_BYTES).unwrap();
        let mut bufs: Vec<Buf> = (0..4)
            .map(|_| arena.alloc(BufferSizeClass::Block4K, BufferPool::Clients).unwrap())
            .collect();
        // Four exclusive borrows of one mapping, alive at once and used alternately.
        let mut views: Vec<&mut [u8]> = bufs.iter_mut().map(|b| &mut b[..]).collect();
        for round in 0..3 {
            for (n, view) in views.iter_mut().enumerate() {
                view[round] = n as u8;
                view[IO_BLOCK_BYTES - 1] = n as u8;
            }
        }
        std::thread::scope(|s| {
            for view in views {
                s.spawn(move || view.rotate_left(IO_BLOCK_BYTES / 2));
            }
        });
        for (n, buf) in bufs.iter().enumerate() {
            assert!(
                buf[IO_BLOCK_BYTES / 2..IO_BLOCK_BYTES / 2 + 3]
                    .iter()
                    .all(|&b| usize::from(b) == n)
            );
        }
    }

    #[test]
    fn a_buffer_outlives_its_arena() {
        let arena = arena();
        let mut bufs: Vec<Buf> = BufferSizeClass::ALL
            .map(|class| arena.alloc(class, BufferPool::Background).unwrap())
            .into();
        let twin = arena.clone();
        drop(arena);
        drop(twin);
        for buf in &mut bufs {
            let end = buf.len() - 1;
            (buf[0], buf[end]) = (1, 2);
        }
        // The buffers are dropped one by one; the last one frees the memory.
        while let Some(buf) = bufs.pop() {
            assert_eq!((buf[0], buf[buf.len() - 1]), (1, 2));
        }
    }

    #[test]
    fn a_shared_buffer_is_free_when_its_last_reader_is_gone() {
        let arena = Arena::with_4k_buffers(IO_BLOCK_BYTES).unwrap();
        let mut buf = arena.alloc(BufferSizeClass::Block4K, BufferPool::Clients).unwrap();
        buf.fill(3);
        let shared = Arc::new(buf);
        let readers: Vec<_> = (0..3)
            .map(|_| {
                let shared = shared.clone();
                std::thread::spawn(move || shared.iter().map(|&b| usize::from(b)).sum::<usize>())
            })
            .collect();
        drop(shared);
        assert!(readers.into_iter().all(|r| r.join().unwrap() == 3 * IO_BLOCK_BYTES));
        assert!(arena.alloc(BufferSizeClass::Block4K, BufferPool::Clients).is_some());
    }

    #[test]
    fn threads_that_pass_slots_around_never_share_one() {
        let arena = Arena::with_4k_buffers(2 * IO_BLOCK_BYTES).unwrap();
        let rounds = if cfg!(miri) { 20 } else { 10_000 };
        std::thread::scope(|s| {
            for id in 1..=3u8 {
                let arena = &arena;
                s.spawn(move || {
                    for _ in 0..rounds {
                        let Some(mut buf) =
                            arena.alloc(BufferSizeClass::Block4K, BufferPool::Clients)
                        else {
                            std::thread::yield_now();
                            continue;
                        };
                        (buf[0], buf[IO_BLOCK_BYTES - 1]) = (id, id);
                        std::thread::yield_now();
                        assert_eq!((buf[0], buf[IO_BLOCK_BYTES - 1]), (id, id));
                    }
                });
            }
        });
        assert_eq!(arena.free_buffer_count(BufferSizeClass::Block4K, BufferPool::Clients), 2);
    }

    /// Imitates a device: it takes the buffer's address as for a submission entry, then the handle
    /// moves with its operation, and then the bytes are written to that address.
    #[test]
    fn bytes_arrive_at_the_address_of_a_buffer_that_moved_since() {
        let arena = Arena::with_4k_buffers(IO_BLOCK_BYTES).unwrap();
        for mut buf in [
            arena.alloc(BufferSizeClass::Block4K, BufferPool::Clients).unwrap(),
            Buf::unpooled(IO_BLOCK_BYTES),
        ] {
            let part = &mut buf[512..1024];
            let (at, len) = (part.as_mut_ptr(), part.len());
            let mut ops = crate::slab::Slab::new(2);
            let key = ops.insert(Some(buf)).unwrap_or_else(|_| panic!("there is room"));
            let _ = ops.insert(None);
            // SAFETY: the slab owns the buffer and no code reads it: like a write by the kernel.
            unsafe { std::slice::from_raw_parts_mut(at, len).fill(9) };
            let buf = ops.remove(key).flatten().unwrap();
            assert!(buf[512..1024].iter().all(|&b| b == 9));
            assert!(buf[..512].iter().chain(&buf[1024..]).all(|&b| b == 0));
        }
    }
}
