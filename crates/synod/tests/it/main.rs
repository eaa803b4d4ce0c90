//! The program as its users meet it: processes, sockets, files, exit codes.

mod bench;
mod commands;
mod demo;
mod flags;
mod load;
mod locks;
mod nodes;
mod pair;
mod readme;
mod sharded;
mod shell;
mod tool;
mod tools;
