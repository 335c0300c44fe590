"""The two masters of a jail: `supervisor` stays outside, and `inner` runs the daemons inside."""
