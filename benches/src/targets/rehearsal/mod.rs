//! Measures `kontiki migrate prepare --follow` beside an etcd that receives the load of the part `updates`.
//!
//! [`lag`] shows whether the command keeps up with etcd, and [`impact`] how much it slows etcd down.

pub(crate) mod impact;
pub(crate) mod lag;
