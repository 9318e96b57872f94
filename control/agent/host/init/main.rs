//! `init PROGRAM ARGUMENT...`: a container's PID 1. It starts the program, forwards all signals to it, reaps orphans, and
//! exits with the program's code. `build.rs` compiles it.
#![no_std]
#![no_main]

use core::arch::{asm, naked_asm};

/// The numbers of system calls.
#[cfg(target_arch = "x86_64")]
mod call {
    pub const WRITE: usize = 1;
    pub const SIGPROCMASK: usize = 14;
    pub const CLONE: usize = 56;
    pub const EXECVE: usize = 59;
    pub const WAIT4: usize = 61;
    pub const KILL: usize = 62;
    pub const SIGTIMEDWAIT: usize = 128;
    pub const EXIT: usize = 231;
}

#[cfg(target_arch = "aarch64")]
mod call {
    pub const WRITE: usize = 64;
    pub const EXIT: usize = 94;
    pub const KILL: usize = 129;
    pub const SIGPROCMASK: usize = 135;
    pub const SIGTIMEDWAIT: usize = 137;
    pub const CLONE: usize = 220;
    pub const EXECVE: usize = 221;
    pub const WAIT4: usize = 260;
}

const SIGCHLD: usize = 17;
const SIG_SETMASK: usize = 2;
const WNOHANG: usize = 1;
const EACCES: isize = 13;
const PATH_MAX: usize = 4_096;

/// A list of C strings that ends with a null pointer.
type Strings = *const *const u8;

/// Returns the result, or a negated errno. Each address among the arguments must be valid for the call.
unsafe fn syscall(number: usize, [a, b, c, d]: [usize; 4]) -> isize {
    let result;
    // SAFETY: these are the kernel's conventions; the caller vouches for the arguments.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!("syscall", inlateout("rax") number => result, in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d,
            out("rcx") _, out("r11") _, options(nostack));
        #[cfg(target_arch = "aarch64")]
        asm!("svc 0", in("x8") number, inlateout("x0") a => result, in("x1") b, in("x2") c, in("x3") d, options(nostack));
    }
    result
}

fn exit(code: usize) -> ! {
    loop {
        // SAFETY: it takes no address.
        unsafe { syscall(call::EXIT, [code, 0, 0, 0]) };
    }
}

fn print(bytes: &[u8]) {
    // SAFETY: the kernel reads just the slice.
    unsafe { syscall(call::WRITE, [2, bytes.as_ptr() as usize, bytes.len(), 0]) };
}

fn block_signals(set: &u64) {
    // SAFETY: the kernel reads the eight bytes of the set.
    unsafe {
        syscall(
            call::SIGPROCMASK,
            [SIG_SETMASK, &raw const *set as usize, 0, 8],
        )
    };
}

/// The bytes of a C string, which must last.
unsafe fn bytes(text: *const u8) -> &'static [u8] {
    let mut length = 0;
    // SAFETY: all bytes up to the NUL are valid. A volatile read keeps the loop from becoming a call of strlen.
    unsafe {
        while text.add(length).read_volatile() != 0 {
            length += 1;
        }
        core::slice::from_raw_parts(text, length)
    }
}

/// Executes the first of `arguments` as execvp(3) does. Both lists must be the kernel's.
unsafe fn execute(arguments: Strings, environment: Strings) -> ! {
    // SAFETY: the caller vouches for the lists, which are read only up to their ends.
    let (program, search) = unsafe {
        let variables = (0..)
            .map(|i| *environment.add(i))
            .take_while(|it| !it.is_null());
        let search = variables.map(|it| bytes(it)).find_map(|it| match it {
            [b'P', b'A', b'T', b'H', b'=', rest @ ..] => Some(rest),
            _ => None,
        });
        (bytes(*arguments), search)
    };
    let is_path = program.contains(&b'/');
    let search = search.filter(|_| !is_path).unwrap_or_default();
    let mut is_denied = false;
    for folder in search.split(|it| *it == b':') {
        let mut path = [const { core::mem::MaybeUninit::<u8>::uninit() }; PATH_MAX];
        let slash = (!folder.is_empty()).then_some(&b'/');
        if folder.len() + program.len() + 2 > PATH_MAX {
            continue;
        }
        for (place, byte) in path
            .iter_mut()
            .zip(folder.iter().chain(slash).chain(program).chain(&[0]))
        {
            // SAFETY: it is a byte of the array. A volatile write keeps the loop from becoming a call of memcpy.
            unsafe { place.as_mut_ptr().write_volatile(*byte) };
        }
        let call = [
            path.as_ptr() as usize,
            arguments as usize,
            environment as usize,
            0,
        ];
        // SAFETY: the path ends with a NUL, and the lists are the kernel's.
        is_denied |= unsafe { syscall(call::EXECVE, call) } == -EACCES;
    }
    print(b"init: failed to run ");
    print(program);
    print(b": the image has no such program, or it is not executable\n");
    exit(if is_denied { 126 } else { 127 })
}

fn supervise(child: isize) -> ! {
    let all = u64::MAX;
    loop {
        let mut status = 0_u32;
        // SAFETY: the kernel reads the set, and writes the status. The other addresses are null.
        unsafe {
            let signal = syscall(call::SIGTIMEDWAIT, [&raw const all as usize, 0, 0, 8]);
            if signal > 0 && signal as usize != SIGCHLD {
                syscall(call::KILL, [child as usize, signal as usize, 0, 0]);
            }
            while let pid @ 1.. = syscall(
                call::WAIT4,
                [usize::MAX, &raw mut status as usize, WNOHANG, 0],
            ) {
                match (pid == child, status as usize & 0x7f) {
                    (true, 0) => exit(status as usize >> 8 & 0xff),
                    (true, signal) => exit(128 + signal),
                    (false, _) => {}
                }
            }
        }
    }
}

/// `stack` points to the number of arguments, which the arguments and the environment follow.
unsafe extern "C" fn main(stack: *const usize) -> ! {
    block_signals(&u64::MAX);
    // SAFETY: the kernel has laid out the stack so. A clone with just a signal is a fork.
    unsafe {
        let (count, arguments) = (*stack, stack.add(1).cast::<*const u8>());
        if count < 2 {
            exit(2);
        }
        match syscall(call::CLONE, [SIGCHLD, 0, 0, 0]) {
            0 => {
                block_signals(&0);
                execute(arguments.add(1), arguments.add(count + 1))
            }
            ..0 => {
                print(b"init: failed to make a process\n");
                exit(1)
            }
            child => supervise(child),
        }
    }
}

// SAFETY: nothing else has this name, and the stack is aligned at a program's entry.
#[unsafe(naked)]
#[unsafe(no_mangle)]
extern "C" fn _start() -> ! {
    #[cfg(target_arch = "x86_64")]
    naked_asm!("mov rdi, rsp", "call {}", sym main);
    #[cfg(target_arch = "aarch64")]
    naked_asm!("mov x0, sp", "bl {}", sym main);
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(1)
}
