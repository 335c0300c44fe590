"""The CPU time of each interface at three sizes; see __main__.py."""
