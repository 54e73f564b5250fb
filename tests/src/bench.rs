//! What the benches share: database servers with a schema, and the tables of TPC-C.

pub mod lab;
pub mod tpcc;
