"""Keeps the bytecode of a master's modules in memory, from where `importer` loads it."""
