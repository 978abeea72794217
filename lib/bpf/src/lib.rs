//! Creates eBPF programs and loads them into the kernel.
//!
//! An [`Assembler`] generates the instructions, a [`Program`] is loaded and attached, and [`Map`]s
//! share data with running programs.
//!
//! The programs themselves are in the crates that use them, for example for packets between nodes
//! and for device access of containers.

mod assembler;
mod sys;

pub use assembler::{Assembler, FRAME, Helper, JumpCondition, R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, Reg, Width};
pub use sys::{LinkDirection, Map, MapKind, Program, ProgramKind};
