//! An assembler for eBPF instructions (RFC 9669).
//!
//! The programs of Skep are short, so they are written by hand. This way, the build needs no eBPF
//! compiler.

use std::borrow::Cow;
use std::collections::BTreeMap;

/// A register.
///
/// R0 holds the return value of a function call, and R1 to R5 hold the arguments. A call preserves
/// R6 to R9.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reg(u8);

pub const R0: Reg = Reg(0);
pub const R1: Reg = Reg(1);
pub const R2: Reg = Reg(2);
pub const R3: Reg = Reg(3);
pub const R4: Reg = Reg(4);
pub const R5: Reg = Reg(5);
pub const R6: Reg = Reg(6);
pub const R7: Reg = Reg(7);
pub const R8: Reg = Reg(8);
pub const R9: Reg = Reg(9);
/// The frame pointer. The stack of the program is below this address.
pub const FRAME: Reg = Reg(10);

/// The size of a memory access.
#[derive(Clone, Copy, Debug)]
pub enum Width {
    Byte = 0x10,
    Half = 0x08,
    Word = 0x00,
    Double = 0x18,
}

/// The condition of a jump.
#[derive(Clone, Copy, Debug)]
pub enum JumpCondition {
    Equal = 0x10,
    Greater = 0x20,
    /// At least one of the given bits is set.
    AnyBitSet = 0x40,
    NotEqual = 0x50,
}

/// Helper functions provided by the kernel.
#[derive(Clone, Copy, Debug)]
pub enum Helper {
    MapLookup = 1,
    MapUpdate = 2,
    RedirectToNeighbour = 152,
    RedirectToPeer = 155,
    CoarseTime = 160,
}

/// The meaning of the operand of a 64-bit load instruction.
#[derive(Clone, Copy, Debug)]
enum WideOperand {
    Map = 1,
    MapValue = 2,
}

type Label = Cow<'static, str>;

/// A program under construction. Jumps refer to labels, which may be defined later.
#[derive(Debug, Default)]
pub struct Assembler {
    instructions: Vec<u64>,
    labels: BTreeMap<Label, usize>,
    jumps: Vec<(usize, Label)>,
}

impl Assembler {
    fn emit(&mut self, code: u8, (to, from): (Reg, Reg), offset: i16, immediate: i32) {
        let registers = u64::from(to.0) | u64::from(from.0) << 4;
        let offset = u64::from(offset.cast_unsigned());
        let immediate = u64::from(immediate.cast_unsigned());
        self.instructions.push(u64::from(code) | registers << 8 | offset << 16 | immediate << 32);
    }

    /// Defines a label for the next instruction.
    pub fn label(&mut self, name: impl Into<Label>) {
        let name = name.into();
        let before = self.labels.insert(name.clone(), self.instructions.len());
        assert!(before.is_none(), "duplicate label {name}");
    }

    pub fn set(&mut self, to: Reg, value: i32) {
        self.emit(0xb7, (to, R0), 0, value);
    }

    pub fn copy(&mut self, to: Reg, from: Reg) {
        self.emit(0xbf, (to, from), 0, 0);
    }

    pub fn add(&mut self, to: Reg, value: i32) {
        self.emit(0x07, (to, R0), 0, value);
    }

    pub fn subtract(&mut self, to: Reg, from: Reg) {
        self.emit(0x1f, (to, from), 0, 0);
    }

    /// Clears all bits that are not set in `mask`.
    pub fn mask(&mut self, reg: Reg, mask: i32) {
        self.emit(0x57, (reg, R0), 0, mask);
    }

    pub fn shift_right(&mut self, reg: Reg, bits: i32) {
        self.emit(0x77, (reg, R0), 0, bits);
    }

    /// Swaps the 16-bit halves of a 32-bit word. Overwrites the register `other`.
    pub fn swap_halves(&mut self, word: Reg, other: Reg) {
        self.emit(0xbc, (other, word), 0, 0);
        self.emit(0x74, (other, R0), 0, 16);
        self.emit(0x64, (word, R0), 0, 16);
        self.emit(0x4c, (word, other), 0, 0);
    }

    pub fn load(&mut self, width: Width, to: Reg, from: Reg, offset: i16) {
        self.emit(0x61 | width as u8, (to, from), offset, 0);
    }

    pub fn store(&mut self, width: Width, to: Reg, offset: i16, from: Reg) {
        self.emit(0x63 | width as u8, (to, from), offset, 0);
    }

    pub fn store_value(&mut self, width: Width, to: Reg, offset: i16, value: i32) {
        self.emit(0x62 | width as u8, (to, R0), offset, value);
    }

    pub fn jump(&mut self, label: impl Into<Label>) {
        self.jumps.push((self.instructions.len(), label.into()));
        self.emit(0x05, (R0, R0), 0, 0);
    }

    pub fn jump_if(&mut self, reg: Reg, condition: JumpCondition, value: i32, label: impl Into<Label>) {
        self.jumps.push((self.instructions.len(), label.into()));
        self.emit(0x05 | condition as u8, (reg, R0), 0, value);
    }

    pub fn jump_if_reg(&mut self, reg: Reg, condition: JumpCondition, other: Reg, label: impl Into<Label>) {
        self.jumps.push((self.instructions.len(), label.into()));
        self.emit(0x0d | condition as u8, (reg, other), 0, 0);
    }

    /// Loads a reference to a map, as an argument for helper functions.
    pub fn map(&mut self, to: Reg, map: i32) {
        self.wide(to, WideOperand::Map, map);
    }

    /// Loads the address of the first value in an array map.
    pub fn map_value(&mut self, to: Reg, map: i32) {
        self.wide(to, WideOperand::MapValue, map);
    }

    fn wide(&mut self, to: Reg, operand: WideOperand, low: i32) {
        self.emit(0x18, (to, Reg(operand as u8)), 0, low);
        self.emit(0x00, (R0, R0), 0, 0);
    }

    pub fn call(&mut self, helper: Helper) {
        self.emit(0x85, (R0, R0), 0, helper as i32);
    }

    pub fn exit(&mut self) {
        self.emit(0x95, (R0, R0), 0, 0);
    }

    /// Resolves the labels and returns the instructions.
    pub fn finish(mut self) -> Vec<u64> {
        for (at, name) in self.jumps {
            let label = self.labels.get(&name).unwrap_or_else(|| panic!("undefined label {name}"));
            let distance = i16::try_from(*label as isize - at as isize - 1).expect("programs are short");
            self.instructions[at] |= u64::from(distance.cast_unsigned()) << 16;
        }
        self.instructions
    }
}

#[cfg(test)]
mod tests {
    use super::{Assembler, JumpCondition, R1, R2, Width};

    #[test]
    fn forward_and_backward_jumps_reach_their_labels() {
        let mut code = Assembler::default();
        code.label("start");
        code.jump_if(R1, JumpCondition::Equal, 6, "end");
        code.load(Width::Half, R2, R1, -2);
        code.jump("start");
        code.label("end");
        code.exit();
        // From the lowest bits: opcode, registers, jump offset and immediate value.
        let wanted = [0x0000_0006_0002_0115, 0x0000_0000_fffe_1269, 0x0000_0000_fffd_0005, 0x95];
        assert_eq!(wanted.as_slice(), code.finish());
    }
}
