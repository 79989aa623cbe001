//! A seccomp filter, with which a test gets real errors from the kernel.
#![allow(unsafe_code)]

/// Makes a system call (optionally: with this second argument) fail on this thread, and on the
/// threads that it starts.
pub(crate) fn deny(nr: libc::c_long, second: Option<u32>, errno: i32) {
    let op = |code: u32, k: u32, jt: u8, jf: u8| libc::sock_filter { code: code as u16, jt, jf, k };
    let load = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    let equal = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    let ret = libc::BPF_RET | libc::BPF_K;
    // seccomp_data: nr at 0, the second argument's low half at 24 (little endian).
    let mut program = vec![
        op(load, 0, 0, 0),
        op(equal, nr as u32, 0, 3),
        op(load, 24, 0, 0),
        op(equal, second.unwrap_or(0), 0, 1),
        op(ret, libc::SECCOMP_RET_ERRNO | errno as u32, 0, 0),
        op(ret, libc::SECCOMP_RET_ALLOW, 0, 0),
    ];
    if second.is_none() {
        program[1] = op(equal, nr as u32, 0, 1);
        program.drain(2..4);
    }
    let fprog = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    // SAFETY: prctl with no_new_privs takes plain numbers; the filter program is alive for the
    // call, and the kernel copies it.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
        let mode = libc::SECCOMP_MODE_FILTER;
        assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const fprog), 0);
    }
}
