//! Finds the programs for which a mount waits after a signal (docs/change/PROTOCOL.md, R288).
//!
//! A program may be about to use the mount although it has no file open, so each process in the
//! [`Scope`] counts. Two kinds don't, because they would wait for the mount in turn:
//!
//! - Ebbtide's own processes that run until they are stopped: those of mounts, and servers. An idle
//!   reader of the mount's output, such as `tee`, is like them.
//! - A *waiter*, such as a shell or a container's init, which only waits for such children.
//!
//! In doubt a process counts. The mount then ends with the job's SIGKILL, and uncovers nothing.

use super::ROLE_ENV_VAR;
use crate::kernel::processes::read_text;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The processes that a signal may have reached together with the mount, from wide to narrow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// All processes in the mount's PID namespace that are in its cgroup, or below that.
    Job,
    /// The mount's process group, which gets a terminal's Ctrl-C.
    ProcessGroup,
    /// The same without the programs that have started the mount. One of them has sent the signal.
    ProcessGroupWithoutAncestors,
}

/// `PF_KTHREAD` (`linux/sched.h`).
const KERNEL_THREAD_FLAG: u32 = 0x20_0000;
/// Where the kernel lets a process sleep in wait(2), sigsuspend(2) and sigtimedwait(2).
const WAITS_FOR_CHILDREN: [&str; 3] = ["do_wait", "sigsuspend", "sigtimedwait"];
/// Waiters that sleep in other places, or run as root, whose places other users can't see.
const KNOWN_WAITERS: [&str; 5] = ["sudo", "tini", "docker-init", "dumb-init", "catatonit"];

/// What a process does, as far as a mount's end depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    /// It is part of a mount, or a server, or it waits for this mount's output.
    Own,
    /// Its only thread waits for a child or a signal, and has gone to sleep this many times.
    Waits { sleep_count: u64 },
    /// Anything else.
    Works,
}

#[derive(Clone, Debug)]
struct Process {
    name: String,
    parent: u32,
    activity: Activity,
}

/// The fields of proc_pid_stat(5) that decide about the scope.
struct Stat {
    pid: u32,
    name: String,
    parent: u32,
    group: u32,
    thread_count: u32,
    has_ended: bool,
    is_kernel_thread: bool,
}

impl Stat {
    fn read_all() -> impl Iterator<Item = Self> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        ids.filter_map(|pid| Self::read(&pid.to_string()))
    }

    fn read(process: &str) -> Option<Self> {
        let text = read_text(&format!("/proc/{process}/stat"))?;
        let (head, fields) = text.rsplit_once(") ")?;
        let (pid, name) = head.split_once(" (")?;
        let fields = Vec::from_iter(fields.split(' '));
        let number = |field: usize| fields.get(field - 3)?.parse::<u32>().ok();
        let thread_count = number(20)?;
        Some(Self {
            pid: pid.parse().ok()?,
            name: name.to_owned(),
            parent: number(4)?,
            group: number(5)?,
            thread_count,
            // Other threads may run on after the first one.
            has_ended: ["Z", "X"].contains(fields.first()?) && thread_count <= 1,
            is_kernel_thread: number(9)? & KERNEL_THREAD_FLAG != 0,
        })
    }
}

/// The value of a line of proc_pid_status(5). `name` ends with its colon.
pub(super) fn status_field(pid: impl std::fmt::Display, name: &str) -> Option<String> {
    let status = read_text(&format!("/proc/{pid}/status"))?;
    status.lines().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
}

/// In how many PID namespaces a process is, from that of /proc down.
fn namespace_depth(pid: u32) -> usize {
    status_field(pid, "NSpid:").map_or(1, |ids| ids.split_whitespace().count())
}

/// Whether `other` is at or below `own` in each hierarchy. Both are texts of proc_pid_cgroup(5).
fn is_in_cgroup(own: &str, other: &str) -> bool {
    fn path(line: &str) -> &Path {
        Path::new(line.splitn(3, ':').nth(2).unwrap_or_default())
    }
    // Slurm signals all tasks of a step together, but gives each a cgroup of its own.
    let is_task =
        |path: &Path| path.file_name().is_some_and(|name| name.as_bytes().starts_with(b"task_"));
    own.lines()
        .map(path)
        .zip(other.lines().map(path))
        .all(|(own, other)| other.starts_with(own.parent().filter(|_| is_task(own)).unwrap_or(own)))
}

/// Whether this command line is that of one of Ebbtide's servers. `own_program` is the first word
/// of this process's line. Commands that end by themselves, such as `ebb cp`, count as programs.
fn is_server(command_line: &str, own_program: &str) -> bool {
    let words = Vec::from_iter(command_line.split('\0'));
    let has = |word| words.contains(&word);
    let is_ebb = words[0] == own_program || Path::new(words[0]).ends_with("ebb");
    // The words after `--run` or `job` are a command of the user.
    is_ebb && (has("serve") || has("up") && !has("--detach")) && !has("--run") && !has("job")
}

/// Whose a process is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    /// It is a supervisor, a server or a guard of any mount, or a server of a cluster.
    Ebbtide,
    /// It is any other program.
    User,
    /// It has no command line: it is in the middle of exec(2), or its first thread has exited.
    Unknown,
}

fn owner_of(stat: &Stat, own_program: &str) -> Owner {
    let command_line = || read_text(&format!("/proc/{}/cmdline", stat.pid)).unwrap_or_default();
    // The environment is known to be there only between two looks that find a command line.
    let line = command_line();
    let variables = std::fs::read(format!("/proc/{}/environ", stat.pid)).unwrap_or_default();
    let mut variables = variables.split(|byte| *byte == 0);
    if stat.name == "fuse-guard"
        || variables.any(|entry| entry.starts_with(ROLE_ENV_VAR.as_bytes()))
        || is_server(&line, own_program)
    {
        Owner::Ebbtide
    } else if line.is_empty() || command_line() != line {
        Owner::Unknown
    } else {
        Owner::User
    }
}

/// Whether the process's standard input is this process's standard output or error.
fn reads_own_output(pid: u32) -> bool {
    let Ok(input) = std::fs::read_link(format!("/proc/{pid}/fd/0")) else { return false };
    let is_input = |path| std::fs::read_link(path).is_ok_and(|output| output == input);
    ["/proc/self/fd/1", "/proc/self/fd/2"].into_iter().any(is_input)
}

fn activity_of(stat: &Stat, own_program: &str) -> Activity {
    let file = |name| read_text(&format!("/proc/{}/{name}", stat.pid)).unwrap_or_default();
    let place = file("wchan");
    let reads_pipe = stat.thread_count == 1 && place.contains("pipe_read");
    if owner_of(stat, own_program) == Owner::Ebbtide || reads_pipe && reads_own_output(stat.pid) {
        return Activity::Own;
    }
    if KNOWN_WAITERS.contains(&stat.name.as_str()) {
        return Activity::Waits { sleep_count: 0 };
    }
    let waits = stat.thread_count == 1 && WAITS_FOR_CHILDREN.iter().any(|f| place.contains(f));
    let sleep_count = || status_field(stat.pid, "voluntary_ctxt_switches:")?.parse().ok();
    let sleep_count = waits.then(sleep_count).flatten();
    sleep_count.map_or(Activity::Works, |sleep_count| Activity::Waits { sleep_count })
}

/// Reads the processes of a scope from /proc. `None`: there is no /proc.
fn read_processes(scope: Scope) -> Option<BTreeMap<u32, Process>> {
    let own = Stat::read("self")?;
    let cgroup = |pid: u32| read_text(&format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let (own_cgroup, own_depth) = (cgroup(own.pid), namespace_depth(own.pid));
    let own_line = read_text("/proc/self/cmdline")?;
    let own_program = own_line.split('\0').next()?;
    let parent = |pid: &u32| Stat::read(&pid.to_string()).map(|stat| stat.parent);
    let ancestors = BTreeSet::from_iter(std::iter::successors(Some(own.parent), parent));
    let is_in_scope = |stat: &Stat| match scope {
        Scope::Job => {
            is_in_cgroup(&own_cgroup, &cgroup(stat.pid))
                && (own_depth == 1 || namespace_depth(stat.pid) >= own_depth)
        }
        Scope::ProcessGroup => stat.group == own.group,
        Scope::ProcessGroupWithoutAncestors => {
            stat.group == own.group && !ancestors.contains(&stat.pid)
        }
    };
    let live = Stat::read_all()
        .filter(|stat| !stat.has_ended && !stat.is_kernel_thread && is_in_scope(stat));
    let describe = |stat: Stat| {
        let activity = activity_of(&stat, own_program);
        (stat.pid, Process { name: stat.name, parent: stat.parent, activity })
    };
    Some(live.map(describe).collect())
}

/// The ids of a process's children that are no server and no part of a mount.
#[derive(Debug, Default)]
pub struct ChildPrograms {
    /// Those that run a program of the user.
    pub running: Vec<u32>,
    /// Those that are starting or exiting, or haven't been reaped. They may be part of a mount.
    pub unknown: Vec<u32>,
}

/// Finds this process's [`ChildPrograms`]. Reads /proc, which blocks.
pub fn child_programs() -> ChildPrograms {
    let own = Stat::read("self").map(|own| own.pid);
    // The ids of another PID namespace's /proc are of no use here.
    let own = own.filter(|pid| *pid == std::process::id());
    let children = Stat::read_all().filter(|stat| Some(stat.parent) == own);
    let own_line = read_text("/proc/self/cmdline").unwrap_or_default();
    let own_program = own_line.split('\0').next().unwrap_or_default();
    let mut programs = ChildPrograms::default();
    for child in children {
        match owner_of(&child, own_program) {
            Owner::Ebbtide => {}
            Owner::User => programs.running.push(child.pid),
            Owner::Unknown => programs.unknown.push(child.pid),
        }
    }
    programs
}

/// The result of one look at the processes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Programs {
    pub(super) have_all_ended: bool,
    /// The name and id of a program that still runs.
    pub(super) example: Option<String>,
}

/// Looks at the processes again and again, until no program is left.
#[derive(Debug, Default)]
pub(super) struct ProgramWatch {
    /// The waiters of the last look, if that has found no program.
    last_waiters: Option<Vec<(u32, Activity)>>,
}

impl ProgramWatch {
    /// Reads /proc, which blocks.
    pub(super) fn look(&mut self, scope: Scope) -> Programs {
        match read_processes(scope) {
            Some(processes) => self.judge(&processes),
            None => Programs { have_all_ended: false, example: None },
        }
    }

    fn judge(&mut self, processes: &BTreeMap<u32, Process>) -> Programs {
        // A process that waits, but has no child in the scope, waits for something else.
        let parents = BTreeSet::from_iter(processes.values().map(|process| process.parent));
        let program = processes.iter().find(|(pid, process)| match process.activity {
            Activity::Own => false,
            Activity::Waits { .. } => !parents.contains(pid),
            Activity::Works => true,
        });
        let example = program.map(|(pid, process)| format!("{} ({pid})", process.name));
        // A look takes time, and can miss each of a script's short commands. So all have ended
        // only if no waiter has woken up between two looks.
        let activities = processes.iter().map(|(pid, process)| (*pid, process.activity));
        let waiters = activities.filter(|(_, activity)| *activity != Activity::Own);
        let waiters = example.is_none().then(|| waiters.collect());
        let have_all_ended = waiters.is_some() && waiters == self.last_waiters;
        self.last_waiters = waiters;
        Programs { have_all_ended, example }
    }
}

#[cfg(test)]
mod tests {
    use super::Activity::{Own, Waits, Works};
    use super::*;

    /// Whether all have ended after these looks. A process is its id, its parent and its activity.
    fn have_all_ended(looks: &[&[(u32, u32, Activity)]]) -> bool {
        let process = |&(pid, parent, activity): &(u32, u32, Activity)| {
            (pid, Process { name: String::new(), parent, activity })
        };
        let mut watch = ProgramWatch::default();
        let results = looks.iter().map(|look| watch.judge(&look.iter().map(process).collect()));
        Vec::from_iter(results).pop().expect("a look").have_all_ended
    }

    #[test]
    fn only_own_processes_and_their_idle_waiters_let_a_mount_end() {
        let waits = Waits { sleep_count: 1 };
        let idle = [(1, 0, waits), (2, 1, waits), (3, 2, Own), (4, 3, Own)];
        assert!(have_all_ended(&[&idle, &idle]));
        assert!(!have_all_ended(&[&idle]), "one look may have missed a command");
        let has_run = [(1, 0, waits), (2, 1, Waits { sleep_count: 2 }), (3, 2, Own), (4, 3, Own)];
        assert!(!have_all_ended(&[&idle, &has_run]), "a script runs short commands");
        for program in [(5, 2, Works), (5, 0, Works), (5, 3, Works), (5, 2, waits)] {
            let busy = [&idle[..], &[program]].concat();
            assert!(!have_all_ended(&[&busy, &busy]), "{program:?}");
            assert!(!have_all_ended(&[&idle, &busy, &idle]), "{program:?}");
        }
    }

    #[test]
    fn a_child_that_has_ended_is_not_named_as_a_running_program() {
        use nix::sys::wait::{Id, WaitPidFlag, waitid};
        use std::io::{Read, Write};
        use std::process::{Command, Stdio};
        let mut cat = Command::new("cat");
        let mut child = cat.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (pid, mut input) = (child.id(), child.stdin.take().unwrap());
        input.write_all(b"x").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let is_running_and_unknown = || {
            let found = child_programs();
            (found.running.contains(&pid), found.unknown.contains(&pid))
        };
        assert_eq!(is_running_and_unknown(), (true, false));
        drop(input);
        let id = Id::Pid(nix::unistd::Pid::from_raw(pid as i32));
        waitid(id, WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).unwrap();
        assert_eq!(is_running_and_unknown(), (false, true));
        child.wait().unwrap();
    }

    #[test]
    fn commands_of_ebb_that_end_by_themselves_count_as_programs() {
        let is_own = |line: &str| is_server(&line.replace(' ', "\0"), "./renamed");
        for line in
            ["/usr/bin/ebb --dir /c serve meta --config /c/meta.toml", "./renamed up --mount /mnt"]
        {
            assert!(is_own(line), "{line}");
        }
        for line in [
            "ebb mount /mnt",
            "ebb mount /mnt --run vllm serve -f",
            "ebb job run -- vllm serve",
            "ebb up --detach",
            "ebb flush --wait",
            "vllm serve",
            "",
        ] {
            assert!(!is_own(line), "{line}");
        }
    }

    #[test]
    fn a_job_has_the_cgroups_below_its_own_in_each_hierarchy() {
        let own = "4:memory:/slurm/job_1\n0::/\n";
        assert!(is_in_cgroup(own, own));
        assert!(is_in_cgroup(own, "4:memory:/slurm/job_1/step:0\n0::/a\n"));
        assert!(!is_in_cgroup(own, "4:memory:/slurm/job_12\n0::/\n"));
        assert!(!is_in_cgroup(own, "4:memory:/slurm\n0::/\n"));
        assert!(is_in_cgroup("0::/step_0/user/task_0", "0::/step_0/user/task_1"));
        assert!(!is_in_cgroup("0::/step_0/user/task_0", "0::/step_0/slurm"));
    }
}
