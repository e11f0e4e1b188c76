"""Records the calls that a job function makes, and turns them into a spec (`docs/design/python.md`)."""
