//! Schedules against a manual clock.
