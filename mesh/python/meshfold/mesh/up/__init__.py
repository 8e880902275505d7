"""`meshfold up`: a whole mesh on this machine, as a demonstration."""
