//! Builds and runs programs for another architecture.
//!
//! The linker and the C library are Debian's cross packages. Rust's `std` is rustup's; where rustup cannot fetch it,
//! Debian's compiler and `std` are unpacked into the cache. dpkg gets no foreign architecture.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;
use weft_rig::command::output;

use crate::{
    arch::Arch,
    build,
    debian::{self, Apt},
    ebpf::{DEBIAN_COMPILER, DebianCompiler},
    host,
};

/// Installs the tools for `arch` that are missing.
pub(crate) fn provide(arch: Arch) -> Result<()> {
    host::provide(host::Needs::PACKAGING)?;
    match arch {
        _ if arch == Arch::HOST => Ok(()),
        Arch::Amd64 => host::provide(host::Needs::CROSS_AMD64),
        Arch::Arm64 => host::provide(host::Needs::CROSS_ARM64),
    }
}

/// The variables with which cargo builds for a foreign `arch`.
pub(crate) fn environment(arch: Arch) -> Result<Vec<(String, PathBuf)>> {
    provide(arch)?;
    let target = arch.rust_target().to_uppercase().replace('-', "_");
    let linker = format!("CARGO_TARGET_{target}_LINKER");
    let mut variables = Vec::new();
    if env::var_os(&linker).is_none() {
        variables.push((linker, arch.tool("gcc").into()));
    }
    if let Err(error) = provide_std(arch) {
        eprintln!("using Debian's Rust, since there is no std for {arch}: {error:#}");
        let compiler = debian_compiler(arch)?;
        variables.push(("RUSTC".to_owned(), compiler.rustc));
        variables.push(("LD_LIBRARY_PATH".to_owned(), compiler.libraries));
    }
    Ok(variables)
}

fn provide_std(arch: Arch) -> Result<()> {
    let target = arch.rust_target();
    let libraries = output(
        Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()))
            .args(["--print", "target-libdir", "--target", &target])
            .current_dir(build::root()),
    )?;
    if !Path::new(&libraries).is_dir() {
        eprintln!("$ rustup target add {target}");
        let mut rustup = Command::new("rustup");
        rustup.args(["target", "add", &target]);
        output(rustup.current_dir(build::root()))?;
    }
    Ok(())
}

fn debian_compiler(arch: Arch) -> Result<DebianCompiler> {
    let cache = debian::cache("cross")?;
    let folder = cache.join(format!("{}-{arch}", DEBIAN_COMPILER[1]));
    if !folder.exists() {
        let own = DEBIAN_COMPILER.map(|package| format!("{package}:{}", Arch::HOST));
        let foreign = format!("libstd-rust-web-dev:{arch}");
        let packages: Vec<_> = own.iter().chain([&foreign]).map(String::as_str).collect();
        Apt::stable(arch)?.unpack(&packages, &folder, "usr/bin/rustc")?;
    }
    DebianCompiler::open(&folder)
}

/// The folder whose `lib` holds the libraries that programs for a foreign `arch` are linked with.
pub(crate) fn sysroot(arch: Arch) -> PathBuf {
    Path::new("/usr").join(arch.gnu_triplet())
}

/// A command that runs a program of `arch`, emulated if that is foreign.
pub(crate) fn command(arch: Arch, program: &Path) -> Command {
    if arch == Arch::HOST {
        return Command::new(program);
    }
    let mut command = Command::new(format!("qemu-{}", arch.machine()));
    command.arg("-L").arg(sysroot(arch)).arg(program);
    command
}
