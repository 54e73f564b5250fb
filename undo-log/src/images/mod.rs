//! Row images: how the rows that a statement changes are read exactly, and which lock keys they have.

pub mod committed;
pub mod display;
pub mod existence;
pub mod mysql;
pub mod postgres;
