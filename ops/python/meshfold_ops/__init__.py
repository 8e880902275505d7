"""Operations tooling: the command line, the web console, deployment, packs, and the `meshfold up` demo."""

__all__ = ()
