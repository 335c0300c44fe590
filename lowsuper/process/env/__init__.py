"""The environment of daemons: what they inherit, environment files and templates."""
