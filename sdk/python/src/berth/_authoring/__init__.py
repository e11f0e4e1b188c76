"""Records the calls that a job function makes, and turns them into a spec (ADR 113)."""
