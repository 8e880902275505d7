// What the operations of shader nodes call. The prefix keeps the names apart from those of the renderer.

const NODE_TURN = 6.283185307;

struct NodeSurface {
    position: vec3f,
    normal: vec3f,
    world_position: vec3f,
    world_normal: vec3f,
    view: vec3f,
    uv: vec3f,
    object_color: vec3f,
    vertex_color: vec3f,
    time: f32,
};

struct NodeMaterial {
    color: vec3f,
    metalness: f32,
    roughness: f32,
    emissive: vec3f,
    normal: vec3f,
    occlusion: f32,
    alpha: f32,
    ior: f32,
};

// In this form, the mean of three equal components is exact.
fn node_mean(v: vec3f) -> f32 {
    return v.x + ((v.y - v.x) + (v.z - v.x)) / 3.0;
}

fn node_ratio(v: vec3f) -> f32 {
    return saturate(node_mean(v));
}

fn node_divide(a: vec3f, b: vec3f) -> vec3f {
    return select(a / b, vec3f(0.0), b == vec3f(0.0));
}

fn node_unit(v: vec3f) -> vec3f {
    return node_divide(v, vec3f(length(v)));
}

fn node_progress(at: f32, span: vec2f) -> f32 {
    return select(saturate((at - span.x) / (span.y - span.x)), step(span.x, at), span.x == span.y);
}

fn node_rotate(p: vec3f, angles: vec3f) -> vec3f {
    let c = cos(angles);
    let s = sin(angles);
    let q = vec3f(p.x, c.x * p.y - s.x * p.z, s.x * p.y + c.x * p.z);
    let r = vec3f(c.y * q.x + s.y * q.z, q.y, c.y * q.z - s.y * q.x);
    return vec3f(c.z * r.x - s.z * r.y, s.z * r.x + c.z * r.y, r.z);
}

// Without the offset, rounding errors would speckle a face that lies on the border between two cells.
fn node_parity(p: vec3f) -> f32 {
    let cell = vec3i(floor(p + 1e-3));
    return f32((cell.x + cell.y + cell.z) & 1);
}

fn node_brick(p: vec3f, a: vec3f, b: vec3f, mortar: vec3f, mortar_size: f32) -> vec3f {
    let grid = vec2f(p.x + floor(2.0 * p.y) / 2.0, 2.0 * p.y);
    let to_edge = abs(grid - round(grid)) * vec2f(1.0, 0.5);
    let brick = mix(a, b, node_random(vec3f(floor(grid), 0.0)).x);
    return select(brick, mortar, min(to_edge.x, to_edge.y) < mortar_size / 2.0);
}

// pcg3d, from Jarzynski and Olano, "Hash Functions for GPU Rendering" (2020).
fn node_random(cell: vec3f) -> vec3f {
    let v = node_stir(bitcast<vec3u>(vec3i(cell)) * 1664525u + 1013904223u);
    return vec3f(node_stir(v ^ (v >> vec3u(16u)))) / 4294967296.0;
}

fn node_stir(v: vec3u) -> vec3u {
    let x = v.x + v.y * v.z;
    let y = v.y + v.z * x;
    return vec3u(x, y, v.z + x * y);
}

fn node_noise(p: vec3f) -> f32 {
    let t = smoothstep(vec3f(0.0), vec3f(1.0), fract(p));
    var sum = 0.0;
    for (var i = 0; i < 8; i++) {
        let corner = vec3f(vec3i(i, i / 2, i / 4) % 2);
        let weight = mix(1.0 - t, t, corner);
        sum += weight.x * weight.y * weight.z * node_random(floor(p) + corner).x;
    }
    return sum;
}

fn node_fractal(p: vec3f, detail: f32, gain: f32) -> f32 {
    var sum = vec2f(node_noise(p), 1.0);
    var amplitude = 1.0;
    for (var octave = 0.0; octave < 8.0 && octave < detail; octave += 1.0) {
        amplitude *= saturate(gain);
        sum += amplitude * saturate(detail - octave) * vec2f(node_noise(p * exp2(octave + 1.0)), 1.0);
    }
    return sum.x / sum.y;
}

fn node_wave(phase: f32, p: vec3f, distortion: f32) -> f32 {
    return 0.5 + 0.5 * sin(NODE_TURN * (phase + distortion * node_noise(p)));
}

// Worley, "A Cellular Texture Basis Function" (1996). Points outside the 27 cells are more than 1 away.
fn node_voronoi(p: vec3f, randomness: vec3f) -> f32 {
    var nearest = 1.0;
    for (var i = 0; i < 27; i++) {
        let cell = floor(p) + vec3f(vec3i(i, i / 3, i / 9) % 3 - 1);
        nearest = min(nearest, distance(p, cell + randomness * node_random(cell)));
    }
    return nearest;
}

// Schlick, "An Inexpensive BRDF Model for Physically-based Rendering" (1994).
fn node_fresnel(surface: NodeSurface, ior: f32) -> f32 {
    let r = (ior - 1.0) / (ior + 1.0);
    return mix(r * r, 1.0, pow(clamp(1.0 - dot(surface.world_normal, surface.view), 1e-6, 1.0), 5.0));
}

// The gradient along the surface. Mikkelsen, "Bump Mapping Unparametrized Surfaces on the GPU" (2010).
fn node_slope(surface: NodeSurface, value: f32) -> vec3f {
    let right = dpdx(surface.world_position);
    let across = cross(dpdy(surface.world_position), surface.world_normal);
    let along = cross(surface.world_normal, right);
    return node_divide(dpdx(value) * across + dpdy(value) * along, vec3f(dot(right, across)));
}

fn node_normal_map(surface: NodeSurface, color: vec3f, uv: vec3f, strength: vec3f) -> vec3f {
    let right = node_unit(node_slope(surface, uv.x));
    let up = -node_unit(node_slope(surface, uv.y));
    let n = 2.0 * color - 1.0;
    return node_unit(strength * (n.x * right + n.y * up) + n.z * surface.world_normal);
}

fn node_flat(image: texture_2d<f32>, p: vec3f) -> vec4f {
    return textureSample(image, node_sampler, p.xy);
}

fn node_triplanar(image: texture_2d<f32>, p: vec3f, normal: vec3f) -> vec4f {
    let weight = normal * normal * normal * normal;
    let sum = weight.x * textureSample(image, node_sampler, -p.zy)
        + weight.y * textureSample(image, node_sampler, p.xz)
        + weight.z * textureSample(image, node_sampler, vec2f(p.x, -p.y));
    return sum / (weight.x + weight.y + weight.z);
}
