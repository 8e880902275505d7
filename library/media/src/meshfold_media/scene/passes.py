"""The passes that process a rendered frame: ambient occlusion and tone mapping."""

from typing import Any, Final

from pygfx.renderers.wgpu import EffectPass

from meshfold_media.scene.settings import Occlusion

_CURVES: Final = {
    "clip": "x",
    "reinhard": "x / (1.0 + x)",
    "aces": "x * (2.51 * x + 0.03) / (x * (2.43 * x + 0.59) + 0.14)",
    "exponential": "1.0 - exp(-x)",
}


class ToneMappingPass(EffectPass):  # type: ignore[misc]
    """Maps linear light of any brightness to the range from 0 to 1."""

    wgsl = """
        @fragment
        fn fs_main(varyings: Varyings) -> @location(0) vec4f {
            let color = textureLoad(colorTex, vec2i(varyings.position.xy), 0);
            let x = clamp(color.rgb * {{ exposure }}, vec3f(0.0), vec3f(65504.0));
            return vec4f(saturate({{ curve }}), color.a);
        }
    """

    def __init__(self, curve: str, exposure: float) -> None:
        super().__init__()
        self._set_template_var(curve=_CURVES[curve], exposure=float(exposure))


class OcclusionPass(EffectPass):  # type: ignore[misc]
    """Darkens each pixel by the share of a half ball above it that the depth buffer shows to be solid."""

    USES_DEPTH = True
    uniform_type = EffectPass.uniform_type | {"project": "4x4xf4", "unproject": "4x4xf4"}
    wgsl = """
        const SAMPLES = 64.0;
        const RADIUS = {{ radius }};

        fn point_at(pixel: vec2i) -> vec3f {
            let size = vec2i(textureDimensions(depthTex));
            let inside = all(pixel >= vec2i(0)) && all(pixel < size);
            let depth = select(1.0, textureLoad(depthTex, pixel, 0), inside);
            let ndc = ((vec2f(pixel) + 0.5) / vec2f(size) - 0.5) * vec2f(2.0, -2.0);
            let p = u_effect.unproject * vec4f(ndc, depth, 1.0);
            return p.xyz / p.w;
        }

        // Of the two sides, the straighter one is on the same face.
        fn tangent(pixel: vec2i, p: vec3f, way: vec2i) -> vec3f {
            let ahead = point_at(pixel + way) - p;
            let behind = p - point_at(pixel - way);
            let bend_ahead = distance(point_at(pixel + 2 * way), p + 2.0 * ahead);
            let bend_behind = distance(point_at(pixel - 2 * way), p - 2.0 * behind);
            return normalize(select(behind, ahead, bend_ahead < bend_behind));
        }

        @fragment
        fn fs_main(varyings: Varyings) -> @location(0) vec4f {
            let pixel = vec2i(varyings.position.xy);
            let color = textureLoad(colorTex, pixel, 0);
            if textureLoad(depthTex, pixel, 0) >= 0.999999 {
                return color;
            }
            let p = point_at(pixel);
            let right = tangent(pixel, p, vec2i(1, 0));
            let normal = normalize(cross(right, tangent(pixel, p, vec2i(0, -1))));
            let frame = mat3x3f(right, cross(normal, right), normal);
            let size = vec2f(textureDimensions(depthTex));
            var solid = 0.0;
            for (var i = 0.5; i < SAMPLES; i += 1.0) {
                // Irrational steps spread the samples evenly through the half ball.
                let height = i / SAMPLES;
                let around = sqrt(1.0 - height * height) * vec2f(cos(2.399963 * i), sin(2.399963 * i));
                let probe = p + frame * vec3f(around, height) * RADIUS * pow(fract(0.754878 * i), 1.0 / 3.0);
                let clip = u_effect.project * vec4f(probe, 1.0);
                let seen = point_at(vec2i(floor((clip.xy / clip.w * vec2f(0.5, -0.5) + 0.5) * size)));
                // Neither the surface itself counts, nor an object far in front of it.
                let is_above = dot(seen - p, normal) > 0.03 * RADIUS;
                solid += f32(is_above && seen.z > probe.z && seen.z - probe.z < 2.0 * RADIUS);
            }
            return vec4f(color.rgb * saturate(1.0 - {{ strength }} * solid / SAMPLES), color.a);
        }
    """

    def __init__(self, settings: Occlusion, camera: Any) -> None:
        super().__init__()
        self._set_template_var(radius=float(settings.radius), strength=float(settings.strength))
        self._camera = camera

    def render(self, *arguments: Any) -> None:
        self._uniform_data["project"] = self._camera.projection_matrix.T
        self._uniform_data["unproject"] = self._camera.projection_matrix_inverse.T
        super().render(*arguments)
