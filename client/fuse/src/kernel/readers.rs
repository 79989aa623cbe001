//! Decides which of a mount's threads reads the kernel's next request.
//!
//! To wake a thread takes longer than to answer most requests. So one thread reads and answers one
//! request after the other, and polls the device for a moment before it sleeps. That thread is
//! *available*. The other threads sleep on an epoll instance.
//!
//! Whenever no thread is available, the device is *armed* there: the next request wakes one thread.
//! So a thread that begins slow work wakes no other thread unless a request really comes.

use crate::kernel::Device;
use crate::kernel::drain::ReadGate;
use ebb_rpc::Mutex;
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use std::io;
use std::sync::RwLockReadGuard;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// How long a thread polls the device before it sleeps.
const DEVICE_POLL_TIME_MAX: Duration = Duration::from_micros(100);
/// A poll that takes this long has lost its processor, and a request may have waited meanwhile.
const PREEMPTED_POLL_TIME_MIN: Duration = Duration::from_millis(1);
/// After such a poll, no thread polls for this time. So a busy machine loses little.
const POLL_PAUSE_AFTER_PREEMPTION: Duration = Duration::from_millis(100);

/// What the threads that read one non-blocking device share.
pub(crate) struct DeviceReaders {
    pub(crate) gate: ReadGate,
    epoll: Epoll,
    available_threads: AtomicUsize,
    /// Whether the last wait for a request was short. A mount with few requests doesn't poll.
    is_polling_useful: AtomicBool,
    polling_paused_until: Mutex<Instant>,
}

impl DeviceReaders {
    /// Each of the `threads` counts as available, until it calls [`Self::become_unavailable`].
    pub(crate) fn new(device: &Device, threads: usize) -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        epoll.add(device, EpollEvent::new(EpollFlags::EPOLLONESHOT, 0))?;
        Ok(Self {
            gate: ReadGate::default(),
            epoll,
            available_threads: threads.into(),
            is_polling_useful: false.into(),
            polling_paused_until: Mutex::new(Instant::now()),
        })
    }

    /// Waits for a request, and returns its length and the gate's guard. `None`: the file system
    /// was unmounted. `may_poll` is false if other threads or processes need the processor now.
    pub(crate) fn read_request(
        &self,
        device: &Device,
        buffer: &mut [u8],
        may_poll: bool,
    ) -> io::Result<Option<(usize, RwLockReadGuard<'_, ()>)>> {
        let began = Instant::now();
        let mut polls = may_poll
            && self.is_polling_useful.load(Relaxed)
            && *self.polling_paused_until.lock() <= began;
        loop {
            let reading = self.gate.enter();
            let (result, waited) = (device.read_request(buffer), began.elapsed());
            if polls && waited >= PREEMPTED_POLL_TIME_MIN {
                *self.polling_paused_until.lock() = Instant::now() + POLL_PAUSE_AFTER_PREEMPTION;
            }
            if !result.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock) {
                if may_poll {
                    // The wait may include the time to wake this thread.
                    self.is_polling_useful.store(waited < 2 * DEVICE_POLL_TIME_MAX, Relaxed);
                }
                return Ok(result?.map(|length| (length, reading)));
            }
            drop(reading);
            polls &= waited < DEVICE_POLL_TIME_MAX && self.available_threads.load(Relaxed) == 1;
            if polls {
                // The program that has just got its reply may wait for this processor.
                std::thread::yield_now();
                continue;
            }
            self.become_unavailable(device)?;
            let woken = self.epoll.wait(&mut [EpollEvent::empty()], EpollTimeout::NONE);
            self.available_threads.fetch_add(1, SeqCst);
            woken.or_else(|e| if e == Errno::EINTR { Ok(0) } else { Err(e) })?;
        }
    }

    /// Runs `work`, while another thread takes the requests that come meanwhile.
    pub(crate) fn run_slow_work(&self, device: &Device, work: impl FnOnce()) -> io::Result<()> {
        self.become_unavailable(device)?;
        work();
        // This thread is counted before it disarms the device. So a thread that later finds itself
        // the last available one arms the device after that.
        if self.available_threads.fetch_add(1, SeqCst) == 0 {
            self.set_wake_events(device, EpollFlags::empty())?;
        }
        Ok(())
    }

    /// Must be called before a thread sleeps, blocks or ends.
    pub(crate) fn become_unavailable(&self, device: &Device) -> io::Result<()> {
        match self.available_threads.fetch_sub(1, SeqCst) {
            1 => self.set_wake_events(device, EpollFlags::EPOLLIN),
            _ => Ok(()),
        }
    }

    fn set_wake_events(&self, device: &Device, events: EpollFlags) -> io::Result<()> {
        Ok(self.epoll.modify(device, &mut EpollEvent::new(events | EpollFlags::EPOLLONESHOT, 0))?)
    }
}
