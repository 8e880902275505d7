"""The template that simulates rigid bodies, with MuJoCo."""

import dataclasses
import logging
import math
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

import msgspec
import mujoco
import numpy
from scipy.spatial.transform import Rotation

from meshfold.actors import In, Out, Tick
from meshfold.core.errors import WiringError
from meshfold_media.parameters import NonNegative, Positive, Seconds, Settings, Vector
from meshfold_media.records import Array, SceneState
from meshfold_media.scene.scene_actor import ObjectSettings, SceneActor
from meshfold_media.scene.settings import SceneObject

_SUBSTEP_SECONDS: Final = 0.002
_DRIVE_SECONDS: Final = 0.05
_STATE: Final = mujoco.mjtState.mjSTATE_INTEGRATION


class Body(Settings, frozen=True):
    motion: Literal["free", "driven", "kinematic"] = "free"
    mass: Positive = 1.0
    friction: NonNegative = 0.5
    velocity: Vector = (0.0, 0.0, 0.0)

    def __post_init__(self) -> None:
        if any(self.velocity) and self.motion != "free":
            raise ValueError("only a free body has an initial velocity")


Bodies: TypeAlias = Annotated[dict[str, Body], msgspec.Meta(min_length=1, max_length=256)]


class Physics(SceneActor):
    """Simulates rigid bodies for `step` seconds for each `SceneState`, and adds their poses to it.

    `objects` is that of `scene.render`. `bodies` names the boxes, spheres and round cylinders among them that
    collide. Each has a `mass` in kg, a `friction` (a contact uses the larger one), and a `motion`:

    - `free`: it starts with `velocity` in m/s, and falls with `gravity` in m/s².
    - `driven`: a vehicle or character that stays upright, falls, and slides along obstacles without friction.
      `drive` maps its name to its speeds along its own x and z in m/s, and around y in rad/s. They hold until
      they are replaced, and it approaches them with a time constant of 50 ms.
    - `kinematic`: it is where the input puts it, like a floor or a robot arm. It pushes the other kinds of
      bodies, and carries free ones by friction. Its speeds in `drive` move only its surface, like that of a
      conveyor belt or a turntable.

    `contacts` has the sorted pairs of bodies that touched during the step, unless both are kinematic.
    Contacts are slightly soft, and hardly bounce. A step that becomes unstable is a failure, and changes
    nothing. The simulation is part of the checkpoint, and starts again if the bodies are others.
    """

    in_ = In(SceneState)
    drive = In(dict[str, Vector])
    out = Out(SceneState)
    contacts = Out(list[tuple[str, str]])
    optional_inputs = ("drive",)
    example: ClassVar[dict[str, Any]] = {
        "objects": {"crate": {"shape": "box"}},
        "bodies": {"crate": {"mass": 5}},
    }

    class Config(ObjectSettings, frozen=True):
        bodies: Bodies
        step: Seconds = 0.04
        gravity: Vector = (0.0, -9.81, 0.0)

        def __post_init__(self) -> None:
            super().__post_init__()
            if self.step > 10:
                raise ValueError("the step must be at most 10 seconds")
            for name, body in self.bodies.items():
                item = self.objects.get(name, SceneObject())
                is_round_cylinder = item.shape == "cylinder" and item.size[0] == item.size[2]
                if item.shape not in ("box", "sphere") and not is_round_cylinder:
                    raise ValueError(
                        f"the body {name!r} must be a box, sphere or round cylinder in `objects`"
                    )
                if body.motion != "kinematic" and item.parent is not None:
                    raise ValueError(f"the body {name!r} must be kinematic, or have no parent")
                if body.motion == "driven" and any(item.rotation[::2]):
                    raise ValueError(f"the driven body {name!r} may be rotated only around y")
                while (parent := item.parent) is not None:
                    if parent in self.bodies and self.bodies[parent].motion != "kinematic":
                        raise ValueError(f"{name!r} moves with the body {parent!r}; remove it from `bodies`")
                    item = self.objects[parent]

    @dataclasses.dataclass
    class State:
        #: the names and motions of the bodies that `simulation` belongs to
        layout: str = ""
        simulation: bytes = b""
        speeds: tuple[tuple[str, Vector], ...] = ()

    def start(self, tick: Tick[Any]) -> None:
        super().start(tick)
        config = self.config
        if mujoco.get_mju_user_warning() is None:  # the default writes a file to the working directory
            mujoco.set_mju_user_warning(logging.getLogger(__name__).warning)
        self._motions = {name: config.bodies[name].motion for name in sorted(config.bodies)}
        self._substeps = math.ceil(config.step / _SUBSTEP_SECONDS)
        spec = mujoco.MjSpec()
        spec.option.timestep = config.step / self._substeps
        spec.option.gravity = config.gravity
        spec.option.integrator = mujoco.mjtIntegrator.mjINT_RK4
        spec.option.cone = mujoco.mjtCone.mjCONE_ELLIPTIC
        for name in self._motions:
            _add_body(spec, name, config.bodies[name], config.objects[name], self._pose_of(name))
        try:
            self._model = spec.compile()
        except ValueError as error:
            raise WiringError(f"cannot simulate the bodies: {error}", item="bodies") from None
        self._model.flg_surfacevel = True
        self._data = mujoco.MjData(self._model)

    def run(self, tick: Tick[Any]) -> None:
        if tick.port == "drive":
            for name in tick[self.drive]:
                if self._motions.get(name) not in ("driven", "kinematic"):
                    raise ValueError(f"{name[:100]!r} is not a driven or kinematic body")
            tick.state.speeds = tuple((dict(tick.state.speeds) | tick[self.drive]).items())
        else:
            pose = tick[self.in_]
            moving = self._names("free", "driven")
            if posed := {*pose.positions, *pose.rotations, *pose.joints}.intersection(moving):
                raise ValueError(f"the input moves {min(posed)!r}, so that body must be kinematic")
            self._graph.pose(pose)
            tick.emit(self.contacts, self._step(tick.state))
            positions = dict(pose.positions)
            rotations = dict(pose.rotations)
            for name in moving:
                positions[name] = tuple(self._data.body(name).xpos.tolist())
                rotations[name] = tuple(self._data.body(name).xquat[[1, 2, 3, 0]].tolist())
            tick.emit(self.out, msgspec.structs.replace(pose, positions=positions, rotations=rotations))
        tick.done()

    def _names(self, *motions: str) -> list[str]:
        return [name for name, motion in self._motions.items() if motion in motions]

    def _pose_of(self, name: str) -> Array:
        """Return the position, and the quaternion in MuJoCo's order, (w, x, y, z)."""
        world = self._node(name).world
        return numpy.concatenate((world.position, numpy.roll(world.rotation, 1)))

    def _step(self, state: State) -> list[tuple[str, str]]:
        """Advance the state, and return the contacts."""
        model = self._model
        data = self._data
        end = numpy.reshape([self._pose_of(name) for name in self._names("kinematic")], (-1, 7))
        mujoco.mj_resetData(model, data)
        if state.layout == str(self._motions):
            mujoco.mj_setState(model, data, numpy.frombuffer(state.simulation).copy(), _STATE)
            begin = numpy.hstack((data.mocap_pos, data.mocap_quat))
        else:
            begin = end
            for name in self._names("free"):
                data.joint(name).qvel[:3] = self.config.bodies[name].velocity
        names = list(self._motions)
        driven = self._names("driven")
        contacts = set[tuple[str, str]]()
        speeds = dict(state.speeds)
        for _ in self._move_kinematic(begin, end, speeds):
            for name in driven:
                self._accelerate(name, speeds.get(name, (0, 0, 0)))
            mujoco.mj_step(model, data)
            if any(warning.number for warning in data.warning):
                raise ValueError("the simulation is unstable; reduce the speeds or the overlap of the bodies")
            contacts.update((names[min(pair)], names[max(pair)]) for pair in data.contact.geom.tolist())
        mujoco.mj_kinematics(model, data)
        saved = numpy.empty(mujoco.mj_stateSize(model, _STATE))
        mujoco.mj_getState(model, data, saved, _STATE)
        state.layout = str(self._motions)
        state.simulation = saved.tobytes()
        return sorted(contacts)

    def _move_kinematic(self, begin: Array, end: Array, speeds: Mapping[str, Vector]) -> Iterator[None]:
        """Place the kinematic bodies for each substep.

        MuJoCo treats them as being at rest, so their movement is added to the velocity of their surfaces.
        """
        model = self._model
        names = self._names("kinematic")
        geoms = [index for index, name in enumerate(self._motions) if name in names]
        first = Rotation.from_quat(begin[:, 3:], scalar_first=True)
        turn = (first.inv() * Rotation.from_quat(end[:, 3:], scalar_first=True)).as_rotvec()
        shift = end[:, :3] - begin[:, :3]
        drive = numpy.reshape([speeds.get(name, (0, 0, 0)) for name in names], (-1, 3))
        # Both are in the frame of the body, and the linear velocity is that at the centre of its shape.
        angular = turn / self.config.step + drive[:, 2:] * (0, 1, 0)
        linear = drive[:, [0, 2, 1]] * (1, 0, 1) + numpy.cross(angular, model.geom_pos[geoms])
        to_geom = Rotation.from_quat(model.geom_quat[geoms], scalar_first=True).inv()
        model.geom_surfacevel[geoms, 3:] = to_geom.apply(angular)
        for substep in range(1, self._substeps + 1):
            share = substep / self._substeps
            self._data.mocap_pos = begin[:, :3] + shift * share
            if substep == 1 or turn.any():
                rotation = first * Rotation.from_rotvec(turn * share)
                self._data.mocap_quat = rotation.as_quat(scalar_first=True)
                travel = rotation.apply(shift / self.config.step, inverse=True)
                model.geom_surfacevel[geoms, :3] = to_geom.apply(linear + travel)
            yield

    def _accelerate(self, name: str, speeds: Vector) -> None:
        heading = self._data.joint(f"{name}/turn").qpos[0]
        cos = math.cos(heading)
        sin = math.sin(heading)
        x, z, turn = speeds
        for axis, speed in (("x", cos * x + sin * z), ("z", cos * z - sin * x), ("turn", turn)):
            joint = self._data.joint(f"{name}/{axis}")
            joint.qfrc_applied = self._model.joint(joint.id).M0 * (speed - joint.qvel) / _DRIVE_SECONDS


def _add_body(spec: Any, name: str, settings: Body, item: SceneObject, pose: Array) -> None:
    body = spec.worldbody.add_body(
        name=name, pos=pose[:3], quat=pose[3:], mocap=settings.motion == "kinematic"
    )
    geom = body.add_geom(pos=item.offset, size=numpy.divide(item.size, 2), mass=settings.mass)
    geom.friction[0] = settings.friction
    geom.solref[0] = 3 * _SUBSTEP_SECONDS  # stiffer than the default, which lets parts fall through a sheet
    if item.shape == "box":
        geom.type = mujoco.mjtGeom.mjGEOM_BOX
    elif item.shape == "cylinder":
        geom.type = mujoco.mjtGeom.mjGEOM_CYLINDER
        geom.quat = (1, 1, 0, 0)  # from z to y
    elif len(set(item.size)) > 1:
        geom.type = mujoco.mjtGeom.mjGEOM_ELLIPSOID
    if settings.motion == "free":
        body.add_freejoint(name=name)
    elif settings.motion == "driven":
        geom.condim = 1
        geom.priority = 1  # no friction, whatever it touches
        for axis, direction in zip("xyz", numpy.eye(3), strict=True):
            body.add_joint(name=f"{name}/{axis}", type=mujoco.mjtJoint.mjJNT_SLIDE, axis=direction)
        body.add_joint(name=f"{name}/turn", axis=(0, 1, 0))
