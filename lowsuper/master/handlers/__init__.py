"""The handlers of control requests, which `dispatch` selects. Imported for the first client."""
