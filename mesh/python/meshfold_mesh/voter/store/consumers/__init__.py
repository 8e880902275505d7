"""The tasks of Meshfold's consumers, their commands, and the results that they have superseded."""
