//! Seccomp filters, with which a test gets real errors from the kernel. A filter holds for the
//! calling thread, and for the threads that it starts.
#![allow(unsafe_code)]

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, BPF_W};

/// Makes a system call (optionally: with this second argument) fail.
pub(crate) fn deny(nr: libc::c_long, second: Option<u32>, errno: i32) {
    install(nr, second.map(|value| (1, BPF_JEQ, value)), errno);
}

/// Refuses to open files with O_DIRECT, as a file system without it does.
pub(crate) fn deny_direct_io() {
    install(libc::SYS_openat, Some((2, BPF_JSET, libc::O_DIRECT as u32)), libc::EINVAL);
}

/// `condition` is the index of an argument, a comparison, and the value to compare with.
fn install(nr: libc::c_long, condition: Option<(u32, u32, u32)>, errno: i32) {
    let op = |code: u32, k: u32, jf: u8| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let (load, ret) = (BPF_LD | BPF_W | BPF_ABS, BPF_RET | BPF_K);
    // seccomp_data: nr at 0, the arguments from 16 on, each with its low half first.
    let to_allow = if condition.is_some() { 3 } else { 1 };
    let mut program = vec![op(load, 0, 0), op(BPF_JMP | BPF_JEQ | BPF_K, nr as u32, to_allow)];
    if let Some((argument, comparison, value)) = condition {
        program
            .extend([op(load, 16 + 8 * argument, 0), op(BPF_JMP | comparison | BPF_K, value, 1)]);
    }
    program.push(op(ret, libc::SECCOMP_RET_ERRNO | errno as u32, 0));
    program.push(op(ret, libc::SECCOMP_RET_ALLOW, 0));
    let fprog = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    // SAFETY: prctl with no_new_privs takes plain numbers; the filter program is alive for the
    // call, and the kernel copies it.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
        let mode = libc::SECCOMP_MODE_FILTER;
        assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const fprog), 0);
    }
}
