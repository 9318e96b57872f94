//! The seccomp profile of containers: an allow-list of the system calls that need no privilege over the host.
//!
//! A call that is known and forbidden fails with EPERM. Any other fails with ENOSYS, so that a C library newer than
//! this list falls back to an older call. The runtime skips the names that an architecture lacks.

use nix::{errno::Errno, sched::CloneFlags};
use serde_json::{Value, json};

const ALLOWED: [&str; 11] = [
    // Descriptors and their data.
    "read readv pread64 preadv preadv2 write writev pwrite64 pwritev pwritev2 lseek _llseek close close_range dup dup2 \
     dup3 fcntl fcntl64 flock ioctl pipe pipe2 splice tee vmsplice sendfile sendfile64 copy_file_range readahead \
     fadvise64 fadvise64_64 arm_fadvise64_64 fallocate fsync fdatasync sync syncfs sync_file_range sync_file_range2 \
     arm_sync_file_range cachestat io_setup io_destroy io_submit io_cancel io_getevents io_pgetevents \
     io_pgetevents_time64",
    // Paths.
    "open openat openat2 creat access faccessat faccessat2 chdir fchdir getcwd chroot mkdir mkdirat rmdir mknod mknodat \
     link linkat symlink symlinkat readlink readlinkat unlink unlinkat rename renameat renameat2 truncate truncate64 \
     ftruncate ftruncate64 getdents getdents64 name_to_handle_at umask",
    // Metadata.
    "stat stat64 lstat lstat64 fstat fstat64 fstatat64 newfstatat statx statfs statfs64 fstatfs fstatfs64 statmount \
     listmount chmod fchmod fchmodat fchmodat2 chown chown32 lchown lchown32 fchown fchown32 fchownat utime utimes \
     futimesat utimensat utimensat_time64 getxattr lgetxattr fgetxattr getxattrat setxattr lsetxattr fsetxattr \
     setxattrat listxattr llistxattr flistxattr listxattrat removexattr lremovexattr fremovexattr removexattrat",
    // Waiting for events.
    "poll ppoll ppoll_time64 select _newselect pselect6 pselect6_time64 epoll_create epoll_create1 epoll_ctl epoll_wait \
     epoll_pwait epoll_pwait2 eventfd eventfd2 inotify_init inotify_init1 inotify_add_watch inotify_rm_watch \
     fanotify_mark futex futex_time64 futex_wait futex_waitv futex_wake futex_requeue get_robust_list set_robust_list",
    // Memory.
    "brk mmap mmap2 munmap mremap mprotect mseal msync madvise mincore mlock mlock2 mlockall munlock munlockall \
     remap_file_pages membarrier memfd_create memfd_secret map_shadow_stack pkey_alloc pkey_free pkey_mprotect \
     get_mempolicy set_mempolicy set_mempolicy_home_node mbind",
    // Processes and threads. Tracing reaches only the container's own.
    "fork vfork execve execveat exit exit_group wait4 waitid waitpid getpid getppid gettid getpgid getpgrp setpgid \
     getsid setsid set_tid_address rseq prctl arch_prctl get_thread_area set_thread_area modify_ldt set_tls cacheflush \
     breakpoint pidfd_open process_mrelease ptrace process_vm_readv process_vm_writev restart_syscall seccomp \
     landlock_create_ruleset landlock_add_rule landlock_restrict_self uretprobe uname sysinfo getrandom",
    // Credentials.
    "getuid getuid32 geteuid geteuid32 getresuid getresuid32 getgid getgid32 getegid getegid32 getresgid getresgid32 \
     getgroups getgroups32 setuid setuid32 setreuid setreuid32 setresuid setresuid32 setfsuid setfsuid32 setgid \
     setgid32 setregid setregid32 setresgid setresgid32 setfsgid setfsgid32 setgroups setgroups32 capget capset",
    // Scheduling and limits.
    "sched_yield sched_getaffinity sched_setaffinity sched_getattr sched_setattr sched_getparam sched_setparam \
     sched_getscheduler sched_setscheduler sched_get_priority_min sched_get_priority_max sched_rr_get_interval \
     sched_rr_get_interval_time64 getpriority setpriority nice ioprio_get ioprio_set getcpu getrlimit ugetrlimit \
     setrlimit prlimit64 getrusage times",
    // Signals.
    "kill tkill tgkill pidfd_send_signal pause signal sigaction sigprocmask sigreturn sigaltstack signalfd signalfd4 \
     rt_sigaction rt_sigprocmask rt_sigreturn rt_sigpending rt_sigsuspend rt_sigtimedwait rt_sigtimedwait_time64 \
     rt_sigqueueinfo rt_tgsigqueueinfo",
    // Clocks and timers. Adjusting a clock needs a capability that containers lack; reading by these calls does not.
    "time gettimeofday clock_gettime clock_gettime64 clock_getres clock_getres_time64 adjtimex clock_adjtime \
     clock_adjtime64 nanosleep clock_nanosleep clock_nanosleep_time64 alarm getitimer setitimer timer_create \
     timer_delete timer_getoverrun timer_gettime timer_gettime64 timer_settime timer_settime64 timerfd_create \
     timerfd_gettime timerfd_gettime64 timerfd_settime timerfd_settime64",
    // Sockets and IPC.
    "socketcall socketpair bind listen accept accept4 connect shutdown getsockname getpeername getsockopt setsockopt \
     send sendto sendmsg sendmmsg recv recvfrom recvmsg recvmmsg recvmmsg_time64 ipc msgget msgctl msgsnd msgrcv semget \
     semctl semop semtimedop semtimedop_time64 shmget shmctl shmat shmdt mq_open mq_unlink mq_notify mq_getsetattr \
     mq_timedsend mq_timedsend_time64 mq_timedreceive mq_timedreceive_time64",
];

/// Calls that change the host, leave the namespaces, or expose large parts of the kernel.
const FORBIDDEN: &str = "mount umount umount2 pivot_root mount_setattr move_mount open_tree fsopen fsconfig fsmount \
    fspick unshare setns sethostname setdomainname open_by_handle_at init_module finit_module delete_module kexec_load \
    kexec_file_load reboot swapon swapoff acct quotactl quotactl_fd syslog settimeofday clock_settime clock_settime64 \
    iopl ioperm vhangup bpf perf_event_open userfaultfd io_uring_setup io_uring_enter io_uring_register add_key \
    request_key keyctl fanotify_init kcmp pidfd_getfd process_madvise migrate_pages move_pages";

/// The forbidden calls that a capability is there for.
const UNLOCKED: [(&str, &str); 13] = [
    ("BPF", "bpf"),
    ("DAC_READ_SEARCH", "open_by_handle_at"),
    ("PERFMON", "perf_event_open"),
    ("SYSLOG", "syslog"),
    (
        "SYS_ADMIN",
        "mount umount umount2 pivot_root mount_setattr move_mount open_tree fsopen fsconfig fsmount fspick unshare \
      setns sethostname setdomainname quotactl quotactl_fd syslog bpf perf_event_open fanotify_init",
    ),
    ("SYS_BOOT", "reboot"),
    ("SYS_MODULE", "init_module finit_module delete_module"),
    ("SYS_NICE", "migrate_pages move_pages"),
    ("SYS_PACCT", "acct"),
    ("SYS_PTRACE", "kcmp pidfd_getfd process_madvise"),
    ("SYS_RAWIO", "iopl ioperm"),
    ("SYS_TIME", "settimeofday clock_settime clock_settime64"),
    ("SYS_TTY_CONFIG", "vhangup"),
];

/// Flags of clone(2) that create a namespace. `clone3` passes its flags in memory, which seccomp cannot read, so it
/// fails with ENOSYS and the C library uses `clone`.
const NAMESPACES: [CloneFlags; 7] = [
    CloneFlags::CLONE_NEWNS,
    CloneFlags::CLONE_NEWCGROUP,
    CloneFlags::CLONE_NEWUTS,
    CloneFlags::CLONE_NEWIPC,
    CloneFlags::CLONE_NEWUSER,
    CloneFlags::CLONE_NEWPID,
    CloneFlags::CLONE_NEWNET,
];

/// The first forbidden socket family (linux/socket.h): the kernel's ciphers. Above it is `AF_VSOCK`, which leads to the
/// hypervisor past the network namespace.
const AF_ALG: u64 = 38;

/// Values of personality(2): `PER_LINUX` and `PER_LINUX32`, each also with `UNAME26`, and the query.
const PERSONALITIES: [u64; 5] = [0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];

/// The profile, as `linux.seccomp` of the OCI runtime specification.
pub(super) fn profile(capabilities: &[&str]) -> Value {
    let rule = |names: &[&str], is_allowed: bool, args: Value| match is_allowed {
        true => json!({"names": names, "action": "SCMP_ACT_ALLOW", "args": args}),
        false => json!({"names": names, "action": "SCMP_ACT_ERRNO", "args": args}),
    };
    let first = |op: &str, value: u64, masked: u64| json!([{"index": 0, "op": op, "value": value, "valueTwo": masked}]);
    let mut allowed: Vec<_> = ALLOWED
        .iter()
        .flat_map(|it| it.split_whitespace())
        .collect();
    let is_unlocked = |call: &&str| {
        let mut held = UNLOCKED.iter().filter(|it| capabilities.contains(&it.0));
        held.any(|it| it.1.split_whitespace().any(|it| it == *call))
    };
    let (unlocked, forbidden): (Vec<_>, Vec<_>) =
        FORBIDDEN.split_whitespace().partition(is_unlocked);
    allowed.extend(unlocked);
    let mut namespaces = Vec::from(NAMESPACES.map(|flag| u64::from(flag.bits().cast_unsigned())));
    let mut no_namespace = first("SCMP_CMP_MASKED_EQ", namespaces.iter().sum(), 0);
    if capabilities.contains(&"SYS_ADMIN") {
        (namespaces, no_namespace) = (Vec::new(), json!([]));
    }
    let mut rules = vec![
        rule(&allowed, true, json!([])),
        rule(&forbidden, false, json!([])),
        rule(&["clone"], true, no_namespace),
        rule(&["socket"], true, first("SCMP_CMP_LT", AF_ALG, 0)),
    ];
    for flag in namespaces {
        rules.push(rule(
            &["clone"],
            false,
            first("SCMP_CMP_MASKED_EQ", flag, flag),
        ));
    }
    for value in PERSONALITIES {
        rules.push(rule(&["personality"], true, first("SCMP_CMP_EQ", value, 0)));
    }
    // The native architecture is always included.
    let architectures: &[&str] = match std::env::consts::ARCH {
        "x86_64" => &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86"],
        "aarch64" => &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
        _ => &[],
    };
    json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": Errno::ENOSYS as i32,
        "architectures": architectures,
        "syscalls": rules,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_call_is_listed_twice_or_allowed_beside_its_condition() {
        let mut seen = BTreeSet::from(["clone", "clone3", "socket", "personality"]);
        let names = ALLOWED.into_iter().chain([FORBIDDEN]);
        for name in names.flat_map(str::split_whitespace) {
            assert!(seen.insert(name), "{name}");
        }
    }
}
