"""Installed Python packages that extend Meshfold through entry points."""
