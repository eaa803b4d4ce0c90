//! Tests of the gateway, in front of three nodes on real ports.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

// Helpers, without tests
mod fixture;
mod redis_client;
mod site;

mod budget;
mod cut_off;
mod full_store;
mod http;
mod redis;
mod stock_clients;
