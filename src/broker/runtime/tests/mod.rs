//! Tests of dispatch and of the extension points.

mod access;
mod clocks;
mod dispatch;
mod missed_loads;
mod steps;
