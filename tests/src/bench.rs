//! What the benches share: database servers with a schema, a byte relay, small transactions, the tables of TPC-C, and the
//! cases of the wide bench.

pub mod lab;
pub mod relay;
pub mod tpcc;
pub mod width;
pub mod work;
