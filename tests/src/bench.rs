//! What the benches share: database servers with a schema, a byte relay, small transactions, and the tables of TPC-C.

pub mod lab;
pub mod relay;
pub mod tpcc;
pub mod work;
