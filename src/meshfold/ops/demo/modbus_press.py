"""A simulated press that speaks Modbus TCP: `python -m meshfold.ops.demo.modbus_press [PORT]`."""

from meshfold_ops.demo.modbus_press import main

__all__ = ()

if __name__ == "__main__":
    main()
